"""The launchers inside an attached command hand their flags to ours, and end as the command
expects.
"""

import base64
import json
import os
import signal
import sys
from argparse import Namespace
from types import SimpleNamespace

import msgspec
import pytest
import torch.distributed.launch
import torch.distributed.run

from unbroken.cluster import inner_launchers as launchers
from unbroken.cluster.flags.command import parse
from unbroken.cluster.outcome import Outcome
from unbroken.core.launch.attachment import ATTACHMENT, BOOTSTRAP, Attachment, attachment_in_force
from unbroken.worker.attached_link import Answer


@pytest.fixture
def job(tmp_path, links, monkeypatch):
    """An attached command whose launcher only parses its command line."""
    job = SimpleNamespace(links=links, outcome=Outcome(exit_code=0, reason="done"))

    def launch(argv, say):
        job.command, job.attachment, job.environment = (
            parse(argv, str(tmp_path)),
            attachment_in_force(),
            dict(os.environ),
        )
        return job.outcome, False

    links.answer_attached = lambda pid, request: Answer(index=2)
    (tmp_path / "train.py").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", dict(os.environ, PYTHONPATH=f"src:{BOOTSTRAP}"))
    os.environ[ATTACHMENT] = Attachment(
        directory="/run", link=links.path, flags={"max_restarts": "--max-restarts=7"}
    ).encoded()
    monkeypatch.setattr("unbroken.cluster.launch.launch", launch)
    monkeypatch.setattr("unbroken.worker.attach.supervisor._die_with", lambda *_: None)
    monkeypatch.setattr(torch.distributed.run, "run", torch.distributed.run.run)
    launchers.patch_torchrun(torch.distributed.run)
    return job


def test_torchrun(job):
    torch.distributed.run.main(
        [
            "--nnodes",
            "2",
            "--node_rank",
            "1",
            "--master_addr",
            "127.0.0.1",
            "--nproc_per_node",
            "3",
            "train.py",
            "-m",
        ]
    )
    command = job.command
    assert (
        command.config.nproc_per_node,
        command.endpoint.node.index,
        command.options.max_restarts,
    ) == (3, 1, 7)
    assert command.program == ("train.py", "-m")
    assert (
        job.attachment.is_rank,
        job.attachment.trainings_before,
        job.environment["PYTHONPATH"],
    ) == (True, 2, "src")
    assert not attachment_in_force().is_rank, "the command may start another launcher"
    assert job.links.state.command.members[os.getpid()].role == "launcher"


def test_the_legacy_launcher_passes_the_local_rank(job):
    torch.distributed.run.run(torch.distributed.launch.parse_args(["train.py", "--lr", "1"]))
    assert job.command.program == ("train.py", "--local-rank=${local_rank}", "--lr", "1")


def test_accelerate_launch_keeps_its_variables(job):
    from accelerate.commands.launch import launch_command, launch_command_parser

    os.environ[ATTACHMENT] = Attachment(directory="/run").encoded()
    line = (
        "--multi_gpu --num_processes 2 --num_machines 1 --mixed_precision bf16 --dynamo_backend "
        "no --main_process_port 0 train.py --lr 1"
    )
    launch_command(launch_command_parser().parse_args(line.split()))
    assert (job.command.config.nproc_per_node, job.command.program) == (
        2,
        ("train.py", "--lr", "1"),
    )
    assert (
        job.command.options.max_restarts > 0
        and job.environment["ACCELERATE_MIXED_PRECISION"] == "bf16"
    )


def test_deepspeeds_launcher_on_the_second_of_two_nodes(job):
    world = base64.urlsafe_b64encode(json.dumps({"a": [0, 1], "b": [2, 3]}).encode())
    args = Namespace(
        world_info=world,
        node_rank=1,
        master_addr="127.0.0.1",
        master_port=4711,
        enable_each_rank_log="None",
    )
    vars(args).update(module=False, no_python=False, no_local_rank=False, bind_cores_to_rank=False)
    vars(args).update(training_script="train.py", training_script_args=["--deepspeed", "zero.json"])
    accelerator = SimpleNamespace(
        set_visible_devices_envs=lambda env, devices: env.update(DEVICES=str(devices))
    )
    module = SimpleNamespace(
        main=sys.exit, parse_args=lambda: args, get_accelerator=lambda: accelerator
    )
    launchers.patch_deepspeed(module)
    module.main()
    assert (
        job.command.config.nproc_per_node,
        str(job.command.endpoint),
        job.command.endpoint.node.index,
    ) == (2, "127.0.0.1:4711", 1)
    assert job.command.program == (
        "train.py",
        "--local_rank=${local_rank}",
        "--deepspeed",
        "zero.json",
    )
    assert (job.environment["DEVICES"], job.environment["CROSS_SIZE"]) == ("[2, 3]", "2")


def test_under_srun_the_step_places_the_nodes_instead_of_the_stacks_loopback_address(
    job, monkeypatch
):
    monkeypatch.setattr("unbroken.cluster.slurm._is_shell", lambda _: False)
    step = {
        "STEP_NODELIST": "localhost,other",
        "STEP_ID": "0",
        "JOB_ID": "9",
        "STEP_TASKS_PER_NODE": "1(x2)",
        "NODEID": "1",
        "LOCALID": "0",
    }
    os.environ.update({f"SLURM_{name}": value for name, value in step.items()})
    os.environ[ATTACHMENT] = Attachment(directory="/run", flags={"nnodes": "--nnodes=2"}).encoded()
    torch.distributed.run.main(
        [
            "--node_rank",
            "0",
            "--master_addr",
            "127.0.0.2",
            "--master_port",
            "7",
            "--nproc_per_node",
            "4",
            "train.py",
        ]
    )
    endpoint = job.command.endpoint
    assert (endpoint.host, endpoint.node.index, endpoint.node.workers) == (
        "localhost",
        1,
        4,
    ) and endpoint.port != 7


@pytest.mark.parametrize(
    ("changes", "code"), [({"exit_code": 4}, 4), ({"end_signal": "SIGTERM"}, 128 + signal.SIGTERM)]
)
def test_an_unfinished_job_does_not_return_to_the_command(job, changes, code):
    job.outcome = msgspec.structs.replace(job.outcome, **changes)
    with pytest.raises(SystemExit) as ended:
        torch.distributed.run.main(["train.py"])
    assert ended.value.code == code
    (ended,) = job.links.state.command.outcomes
    assert msgspec.json.decode(ended.outcome, type=Outcome) == job.outcome
