"""Megatron-LM is killed in each parallel layout, and must end with the weights and the optimizer
state of the same command run alone.

It runs on CPUs through `cuda_on_cpu`. Run this with `make test-stacks`, which installs it.
`make test` does not collect it.
"""

import functools
import json
import os
import re
import shutil
import signal
import struct

import pytest
import torch

import unbroken
from tests.rigs.golden_megatron import EXPECTED, GOLDEN, digest_of
from tests.rigs.journals import journal
from tests.rigs.ports import reserve_port
from tests.rigs.resizing import shrink_and_grow
from tests.stacks import recipes
from tests.stacks.kills import assert_certified, is_listening
from unbroken.store.logs.ending import last_events, planned_steps
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(3600),
    pytest.mark.usefixtures("runtime"),
    # The checkpoints are read in this process.
    pytest.mark.filterwarnings("ignore:torch.distributed is disabled"),
]

SHARDED = "--bf16 --use-distributed-optimizer"
OVERLAPPED = f"{SHARDED} --overlap-grad-reduce --overlap-param-gather"
EXPERTS = (
    "--num-experts 4 --expert-model-parallel-size 2 --moe-token-dispatcher-type alltoall "
    "--disable-bias-linear"
)
TENSOR = "--tensor-model-parallel-size 2 --sequence-parallel"
PIPELINE = "--pipeline-model-parallel-size 2"
BIASED_ROUTER = "--moe-router-score-function sigmoid --moe-router-enable-expert-bias"

LAYOUTS = {
    "data": (f"{OVERLAPPED} --swiglu", 2),
    "tensor": (
        f"{TENSOR} --swiglu --fp16 --initial-loss-scale 1048576 --loss-scale-window 2 "
        "--hysteresis 1",
        2,
    ),
    "pipeline": (PIPELINE, 2),
    "expert": (f"--bf16 {EXPERTS} {BIASED_ROUTER}", 2),
    "data_and_expert": (f"{SHARDED} {EXPERTS} --swiglu", 4),
    "tensor_pipeline_and_expert": (
        f"{OVERLAPPED} {TENSOR} {PIPELINE} {EXPERTS} --expert-tensor-parallel-size 1",
        4,
    ),
}
OF_GOLDEN = (
    f"{OVERLAPPED} --swiglu --hidden-size 8 --ffn-hidden-size 8 --num-attention-heads 2 "
    "--train-iters 3"
)
WITHOUT_DROPOUT = "--attention-dropout 0 --hidden-dropout 0"


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    """Runs a command without unbroken, once."""

    @functools.cache
    def run(flags, ranks):
        return recipes.megatron(flags, ranks).start(tmp_path_factory.mktemp("plain")).finish()

    return run


def checkpoint(job, iteration=9):
    return recipes.tensors_in(job.folder / f"out/iter_{iteration:07d}")


def assert_same(found, expected):
    assert found.keys() == expected.keys() and any("exp_avg" in name for name in expected)
    assert [name for name in expected if not torch.equal(found[name], expected[name])] == []


def validation_losses(job):
    return dict(
        re.findall(r"validation loss at (iteration .*?) \| lm loss value: (\S+)", job.output)
    )


def assert_journalled(job, plain):
    """The journal has each step's loss as the plain job has printed it, all its samples and
    Megatron's metrics.
    """
    steps = {record["step"]: record for record in journal(job.run) if record["type"] == "step"}
    printed = {
        int(step): float(loss)
        for step, loss in re.findall(r"iteration +(\d+)/.*?lm loss: (\S+)", plain.output)
    }
    # Megatron prints no loss for an overflow, and some versions print the mean of the first two.
    for step in printed.keys() - {2}:
        if steps[step]["status"] == "applied":
            assert struct.unpack(">d", bytes.fromhex(steps[step]["loss"]))[0] == pytest.approx(
                printed[step], rel=1e-6
            )
    assert len(printed) > 3 and [record["num_samples"] for record in steps.values()] == [8] * 9
    metrics = map(json.loads, (job.run / "metrics.jsonl").read_text().splitlines())
    assert [line["step"] for line in metrics if "learning-rate" in line] == list(range(1, 10))
    repository = Repository.open(DiskTier(str(job.run)))
    assert (
        planned_steps(last_events(repository.tier, "main", repository.log.state.generations)) == 9
    )


def kill_when_held(job, rank):
    job.wait_until_held()
    pid, _ = (job.folder / f"worker-{rank}").read_text().splitlines()[-1].split()
    os.kill(int(pid), signal.SIGKILL)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_megatron_is_killed_in_a_step_an_evaluation_and_its_own_save(tmp_path, alone, layout):
    flags, ranks = LAYOUTS[layout]
    plain, last = alone(flags, ranks), ranks - 1
    kills = f"forward:4:{last}:hold,evaluate:5:{last},save:8:0"
    job = recipes.megatron(flags, ranks).start(
        tmp_path,
        attach=[],
        kills=kills,
        env={
            "SABOTAGE_WORKERS": "1",
            "SABOTAGE_AFTER_SNAPSHOT": "1",
            "UNBROKEN_SNAPSHOT_EVERY": "1",
        },
    )
    kill_when_held(job, last)
    job.finish()
    assert job.outcome["restarts"] == 3 and job.steps().count(1) == 1
    assert job.steps()[-5:] == [5, 6, 7, 8, 9] and job.steps().count(5) == 1, (
        "only the evaluation and the save are repeated"
    )
    assert "successfully loaded checkpoint" not in job.output, (
        "a restart reads none of Megatron's own checkpoints"
    )
    assert_same(checkpoint(job), checkpoint(plain))
    assert_same(checkpoint(job, 8), checkpoint(plain, 8))
    assert validation_losses(job) == validation_losses(plain) != {}
    assert "extras=" not in job.errors, "an ordinary job has no state that is named as unsaved"
    assert_journalled(job, plain)
    assert_certified(job)

    unbroken.open(job.run).export(tmp_path / "exported", format="megatron")
    assert_same(recipes.tensors_in(tmp_path / "exported/iter_0000009"), checkpoint(plain))


def test_megatron_restores_the_scripts_closures_globals_callbacks_and_model_attributes(tmp_path):
    recipe = recipes.megatron(PIPELINE, 2, recipes.UNMODIFIED / "pretrain_with_state.py")
    plain = recipe.start(tmp_path / "plain").finish()
    env = {"SABOTAGE_AFTER_SNAPSHOT": "1", "UNBROKEN_SNAPSHOT_EVERY": "1"}
    job = recipe.start(
        tmp_path / "killed", attach=[], kills="forward:4:1,evaluate:5:1", env=env
    ).finish()
    assert job.outcome["restarts"] == 2 and job.steps().count(1) == job.steps().count(5) == 1
    assert_same(checkpoint(job), checkpoint(plain))
    assert_certified(job)


def test_megatron_on_two_nodes_with_a_spare(tmp_path, alone):
    flags, ranks = LAYOUTS["data"]
    recipe, port = recipes.megatron(flags, 1), reserve_port()
    meeting = [
        "--nnodes",
        "2:2",
        "--rdzv-backend",
        "c10d",
        "--rdzv-endpoint",
        f"127.0.0.1:{port}",
        "--local-addr",
        "127.0.0.1",
    ]

    def node(name):
        env = {"UNBROKEN_HANG_TIMEOUT": "10m"}  # rank 0 is held until the spare has started
        return recipe.start(tmp_path, attach=meeting, kills="forward:7:0:hold", env=env, name=name)

    plain, first = alone(flags, ranks), node("first")
    first.wait_for(lambda: is_listening(port), "it hosts the meeting")
    second = node("second")
    first.wait_until_held()
    spare = node("spare")
    spare.wait_for(lambda: "spare" in spare.errors, "it waits")
    second.process.kill()
    second.finish(-signal.SIGKILL)
    first.release()
    first.finish(), spare.finish()
    assert first.steps().count(1) == 1
    assert_same(checkpoint(first), checkpoint(plain))
    assert_certified(first)


def test_megatron_shrinks_to_the_largest_size_that_divides_its_default_batch_and_grows_back(
    tmp_path, alone
):
    flags = f"--use-distributed-optimizer {WITHOUT_DROPOUT}"
    recipe = recipes.megatron(flags, 1)
    position = recipe.command.index("--global-batch-size")
    del recipe.command[position : position + 2]
    job = shrink_and_grow(
        functools.partial(recipe.start, tmp_path), 1, 3, lose_in="forward:4", grow_in="forward:6"
    )
    assert unbroken.open(job.run).certify().world_sizes == [3, 1, 3]
    assert {record["num_samples"] for record in journal(job.run) if record["type"] == "step"} == {3}
    found, expected = (checkpoint(one) for one in (job, alone(f"{flags} --global-batch-size 3", 1)))
    (name,) = (name for name in expected if name.startswith("embedding.position"))
    torch.testing.assert_close(found[name], expected[name], rtol=0, atol=1e-4)


def test_megatron_has_a_step_rescued_a_bad_step_left_out_and_its_last_save_repeated(
    tmp_path, alone
):
    plain = alone("--bf16 --iterations-to-skip 6", 2)
    env = {
        "SABOTAGE_BAD_STEP": "6",
        "UNBROKEN_SKIP_BAD_STEPS": "1",
        "UNBROKEN_LOSE_AT_MOST": "100 steps",
        "UNBROKEN_SNAPSHOT_EVERY": "off",
    }
    job = (
        recipes.megatron("--bf16", 2)
        .start(tmp_path, attach=[], kills="forward:4:1,save:9:0", env=env)
        .finish()
    )
    assert job.steps().count(3) == 1, "the replica has given the killed rank its state"
    assert_same(checkpoint(job), checkpoint(plain))
    assert_certified(job)


@pytest.mark.parametrize(
    "flags", [f"{SHARDED} {EXPERTS} --swiglu", "--bf16"], ids=["sharded", "replicated"]
)
def test_megatron_continues_from_an_export_and_a_new_run_from_that(tmp_path, alone, flags):
    flags = f"{flags} {WITHOUT_DROPOUT}"
    first = (
        recipes.megatron(f"{flags} --exit-interval 3", 2)
        .start(tmp_path / "first", attach=[])
        .finish()
    )
    (tmp_path / "second").mkdir()
    unbroken.open(first.run).export(tmp_path / "second/out", format="megatron")
    second = (
        recipes.megatron(flags, 2)
        .start(tmp_path / "second", attach=[], kills="forward:7:1")
        .finish()
    )
    assert second.steps()[0] == 4 and second.steps().count(4) == 1
    assert_same(checkpoint(second), checkpoint(alone(flags, 2)))
    assert unbroken.open(second.run).facts.options["started_from"]["source"] == "out/iter_0000003"
    assert_certified(second)


def test_megatron_resumes_with_other_data_and_expert_parallel_sizes_but_not_tensor(tmp_path):
    flags = f"{OVERLAPPED} {EXPERTS} {WITHOUT_DROPOUT}"
    job = recipes.megatron(f"{flags} --exit-interval 3", 2).start(tmp_path, attach=[]).finish()
    refused = recipes.megatron(f"{flags} {TENSOR} --expert-model-parallel-size 1", 2).start(
        tmp_path, attach=[], name="refused"
    )
    assert refused.process.wait(600) != 0 and "--format megatron" in refused.errors

    # An update with a learning rate of 0 leaves the restored master weights as they are.
    stay = "--expert-model-parallel-size 1 --exit-interval 4 --lr 0"
    recipes.megatron(f"{flags} {stay}", 1).start(tmp_path, attach=[], name="alone").finish()
    assert job.steps() == [1, 2, 3, 4]
    before, after = checkpoint(job, 3), checkpoint(job, 4)
    assert [
        name
        for name in before
        if "exp_avg" not in name and not torch.equal(before[name], after[name])
    ] == []


def test_megatron_with_an_unsupported_feature_trains_and_resumes_by_itself(tmp_path):
    job = (
        recipes.megatron("--optimizer sgd --no-load-optim", 1)
        .start(tmp_path, attach=[], kills="forward:6:0")
        .finish()
    )
    assert "cannot take snapshots of Megatron-LM with --optimizer sgd" in job.errors
    assert job.steps() == [1, 2, 3, 4, 5, 5, 6, 7, 8, 9]


def test_megatron_resumes_the_golden_run(tmp_path, request):
    """It is finished, so no step is computed, and the digest holds on any CPU."""
    recipe = recipes.megatron(OF_GOLDEN, 2)
    if request.config.option.pin and not GOLDEN.exists():
        new = recipe.start(tmp_path / "new", attach=[]).finish()
        unbroken.open(new.run).prune(keep=1)
        shutil.copytree(
            new.run,
            GOLDEN,
            ignore=shutil.ignore_patterns(".*", "*.log", "writer.json", "metrics*", "health"),
        )
        EXPECTED.write_text(digest_of(checkpoint(new, 3)))
    shutil.copytree(GOLDEN, tmp_path / "job/run")
    job = recipe.start(tmp_path / "job", attach=[]).finish()
    assert job.steps() == [] and digest_of(checkpoint(job, 3)) == EXPECTED.read_text()


def test_megatron_loads_an_export_with_another_tensor_parallel_size(tmp_path):
    unbroken.open(shutil.copytree(GOLDEN, tmp_path / "run")).export(
        tmp_path / "out", format="megatron"
    )
    # Loads, saves and exits.
    convert = "--ckpt-convert-format torch_dist --ckpt-convert-save converted"
    recipes.megatron(f"{OF_GOLDEN} {TENSOR} {convert}", 2).start(tmp_path).finish()
    assert (
        digest_of(recipes.tensors_in(tmp_path / "converted/torch_dist/iter_0000003"))
        == EXPECTED.read_text()
    )
