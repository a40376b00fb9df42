"""Kill verl's actors from outside, and compare weights, saves and logs with the plain command's.

Each start of verl takes minutes of CPU time. The namespaces need root.
"""

import json
import os
import signal
import subprocess

import pytest

import unbroken
from tests.rigs.attached import UNMODIFIED
from tests.rigs.private_ray import processes_of, ray_job
from tests.stacks.recipes import ENVIRONMENTS

pytestmark = [pytest.mark.long, pytest.mark.defaults, pytest.mark.timeout(3600)]

PROGRAMS = ENVIRONMENTS / "verl/bin"
STEPS = 7

VARIABLES = {
    "PYTHONPATH": str(UNMODIFIED),
    "VERL_USE_EXTERNAL_MODULES": "verl_on_cpu",
    "VERL_ENGINE_DEVICE": "cuda",
    "VERL_FILE_LOGGER_PATH": "log.jsonl",
    "TQ_NUM_THREADS": "1",
    "TORCH_COMPILE_DISABLE": "1",
    "UNBROKEN_HANG_TIMEOUT": "20s",
}

COMMON = f"""
data.train_files=../prompts.parquet data.val_files=../prompts.parquet data.train_batch_size=4
data.seed=1 data.max_prompt_length=8 data.max_response_length=8 data.dataloader_num_workers=0
@.model.path=../model @.model.use_remove_padding=False
+@.model.override_config.attn_implementation=eager
@.actor.ppo_mini_batch_size=4 @.actor.ppo_micro_batch_size_per_gpu=4 @.actor.optim.lr=1e-2
@.rollout.name=plain @.rollout.n=4 @.rollout.tensor_model_parallel_size=2
@.rollout.log_prob_micro_batch_size_per_gpu=4 @.rollout.agent.num_workers=1
reward.num_workers=1 reward.custom_reward_function.path=pkg://verl_on_cpu
transfer_queue.backend.SimpleStorage.num_data_storage_units=1
trainer.device=cpu trainer.n_gpus_per_node=2 trainer.logger=file
trainer.total_training_steps={STEPS} trainer.default_local_dir=checkpoints
trainer.save_freq=2 trainer.test_freq=4 trainer.max_actor_ckpt_to_keep=2
ray_kwargs.ray_init.num_cpus=12 +ray_kwargs.ray_init.num_gpus=2
+ray_kwargs.ray_init.include_dashboard=False +ray_kwargs.ray_init._node_ip_address=127.0.0.1
+ray_kwargs.ray_init.object_store_memory=200000000
"""

ALGORITHMS = {
    "grpo": """
        algorithm.adv_estimator=grpo @.actor.strategy=fsdp
        @.actor.fsdp_config.optimizer_offload=True
    """,
    "ppo": """
        algorithm.adv_estimator=gae algorithm.use_kl_in_reward=True algorithm.kl_ctrl.type=adaptive
        algorithm.kl_ctrl.kl_coef=0.1 algorithm.kl_ctrl.horizon=20
        @.actor.strategy=fsdp2 @.ref.log_prob_micro_batch_size_per_gpu=4
        @.actor.fsdp_config.param_offload=True @.actor.fsdp_config.optimizer_offload=True
        critic.strategy=fsdp2 critic.model.path=../critic critic.model.use_remove_padding=False
        +critic.model.override_config.attn_implementation=eager
        critic.ppo_micro_batch_size_per_gpu=4 critic.optim.lr=1e-2
    """,
}

FAULTS = {
    "grpo": {"rollout-3": "server", "save-6": "worker0"},
    "ppo": {"update-2": "worker1", "validation-4": "controller", "rollout-6": "reward-hangs"},
}
"""By phase and step. An epoch has two steps."""


def verl(folder, algorithm, *, is_attached):
    overrides = (COMMON + ALGORITHMS[algorithm]).replace("@", "actor_rollout_ref").split()
    command = ["python", "-m", "verl.trainer.main_ppo", *overrides]
    if algorithm == "grpo":  # as verl's examples are started
        command = ["sh", "-ec", '"$@"; echo done', "sh", *command]
    return ray_job(folder, command, is_attached=is_attached, env=VARIABLES, programs=PROGRAMS)


def events(folder):
    path = folder / "events"
    return [line.split() for line in path.read_text().split("\n")[:-1]] if path.exists() else []


def results(folder):
    rows = [json.loads(line) for line in (folder / "log.jsonl").read_text().splitlines()]
    values = [
        {
            name: str(value)
            for name, value in row["data"].items()
            if name.startswith(("actor/pg", "critic/vf", "critic/adv", "val-"))
        }
        for row in rows
    ]
    return {
        "weights": list(dict.fromkeys(name for name, _ in events(folder) if "weights" in name)),
        "saves": sorted(str(path.relative_to(folder)) for path in folder.glob("checkpoints/*/*")),
        "logged": [row["step"] for row in rows],
        "values": values,
    }


def train_with_faults(folder, algorithm):
    faults = FAULTS[algorithm]
    folder.mkdir()
    for event in faults:
        (folder / f"hold-{event}").touch()
    with verl(folder, algorithm, is_attached=True) as job:
        for event, fault in faults.items():
            job.wait_for(lambda event=event: event in dict(events(folder)), event, 1500)
            pids = dict(events(folder))
            if fault == "reward-hangs":
                (folder / fault).touch()
            else:
                os.kill(int(pids.get(fault, pids[event])), signal.SIGKILL)
            (folder / f"hold-{event}").unlink()
        job.finish()
        assert not [one for one in processes_of(folder) if "unbroken" in " ".join(one.cmdline())]
    return job


def check(job, plain, algorithm):
    faults = FAULTS[algorithm]
    assert results(job.folder) == results(plain)
    assert job.outcome["restarts"] == len(faults)
    names = [name for name, _ in events(job.folder)]
    repeated = {
        name for name in names if name.startswith(("rollout", "update")) and names.count(name) > 1
    }
    assert repeated <= faults.keys()
    for fault, failure in zip(faults.values(), job.outcome["failures"], strict=True):
        if fault == "reward-hangs":
            assert "reward worker 0 is at verl_on_cpu.py" in failure["error"]
            assert "the prompt '" in failure["error"]
        else:
            assert "has died" in failure["error"]
    assert "unbroken: WARNING" not in job.errors
    certificate = unbroken.open(job.run).certify()
    assert (certificate.grade, certificate.steps, certificate.finished) == ("sequence", STEPS, True)


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_faults_cost_no_finished_step_or_rollout(tmp_path, algorithm):
    subprocess.run([PROGRAMS / "python", UNMODIFIED / "verl_on_cpu.py", tmp_path], check=True)
    with verl(tmp_path / "plain", algorithm, is_attached=False) as plain:
        plain.finish()
    check(train_with_faults(tmp_path / "hit", algorithm), plain.folder, algorithm)
