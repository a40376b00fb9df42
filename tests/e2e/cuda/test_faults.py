"""Attached jobs on the CUDA build of torch end with the plain command's bits."""

# ruff: noqa: F811

import re

import pytest

from tests.rigs import cuda
from tests.rigs.attached import UNMODIFIED, Job
from tests.rigs.cuda.fixture import gpus  # noqa: F401
from tests.rigs.forked_ranks import starts
from tests.rigs.stacks import engine

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

emulated = pytest.mark.skipif(cuda.has_real_gpus(), reason="it breaks an emulated GPU")
_plain_weights = {}


def start(folder, env, layout, ranks, fault="", attach=None):
    torchrun = ["torchrun", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
    command = [*(torchrun if ranks > 1 else ["python"]), UNMODIFIED / "gpu_job.py", layout, fault]
    path = [engine("deepspeed")] if "zero" in layout else []
    return Job(folder, command, attach=attach, env=env | {"HF_HUB_OFFLINE": "1"}, path=path)


def weights_of(job):
    (digest,) = re.findall(r"^weights (\w+)", job.output, re.MULTILINE)
    return digest


def survive(folder, env, layout, ranks, fault, flags=()):
    """Return the finished job, which has resumed from a step after the first."""
    attach = [*flags] if layout.startswith("trainer") else [*flags, "--loops"]
    job = start(folder / "attached", env, layout, ranks, fault, attach).finish(timeout_s=280)
    assert starts(job.run)[-1][0] > 1, job.errors
    assert not re.search("bug in unbroken|not protected|inexact|not finalized", job.errors), (
        job.errors
    )
    return job


def assert_plain_bits(folder, env, layout, ranks, fault, flags=()):
    if (key := (layout, ranks, env.get("CUDA_EMULATOR_DEVICES"))) not in _plain_weights:
        _plain_weights[key] = weights_of(start(folder / "plain", env, layout, ranks).finish())
    job = survive(folder, env, layout, ranks, fault, flags)
    assert weights_of(job) == _plain_weights[key], job.errors
    return job


@pytest.mark.parametrize("layout", ["data_parallel", "split", "moved", "graph", "trainer"])
def test_one_process_with_two_gpus_resumes(tmp_path, gpus, layout):
    assert_plain_bits(tmp_path, gpus(), layout, 1, "kill")


@pytest.mark.parametrize("fault", ["kill", pytest.param("illegal", marks=emulated)])
@pytest.mark.parametrize(
    ("layout", "variables"),
    [
        ("ddp", {}),
        ("fsdp2", {"PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True"}),
        ("trainer", {}),
        ("trainer_fsdp2", {}),
    ],
    ids=["ddp", "fsdp2 with expandable segments", "trainer", "trainer_fsdp2"],
)
def test_three_ranks_resume(tmp_path, gpus, layout, variables, fault):
    assert_plain_bits(tmp_path, gpus(devices=3) | variables, layout, 3, fault)


def test_a_survivor_whose_host_has_reached_the_update_still_rescues_the_step(tmp_path, gpus):
    env = gpus() | {"UNBROKEN_SNAPSHOT_EVERY": "off", "UNBROKEN_LOSE_AT_MOST": None}
    job = assert_plain_bits(tmp_path, env, "ddp", 2, "late_kill")
    assert starts(job.run)[-1][0] == 6, job.errors


@emulated
@pytest.mark.parametrize("layout", ["ddp", "trainer"])
@pytest.mark.parametrize(
    ("fault", "said"),
    [("ecc", "device 1 of .* is evicted"), ("hang", "hang: "), ("full", "out of memory")],
)
def test_a_job_comes_through_a_fault_of_its_device(tmp_path, gpus, layout, fault, said):
    env = gpus(devices=3) | {"UNBROKEN_HANG_TIMEOUT": "15s", "CUDA_VISIBLE_DEVICES": "0,1,2"}
    job = assert_plain_bits(tmp_path, env, layout, 2, fault)
    assert re.search(said, job.errors), job.errors


@pytest.mark.parametrize(
    ("layout", "ranks", "variables"),
    [
        ("one", 1, {}),
        ("trainer", 2, {}),
        ("ddp", 2, {"WAIT_FOR_WATCHDOG": "1", "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "1"}),
    ],
    ids=["one_rank", "trainer", "the watchdog is first"],
)
def test_the_step_with_a_bad_label_is_skipped_and_no_other(
    tmp_path, gpus, layout, ranks, variables
):
    env = gpus() | variables | {"UNBROKEN_SKIP_BAD_STEPS": "3"}
    job = survive(tmp_path, env, layout, ranks, "label")
    assert re.findall(r"Skipping step (\d+)", job.errors) == ["7"], job.errors
    assert ("SIGABRT" in job.errors) >= ("WAIT_FOR_WATCHDOG" in variables), job.errors


@emulated
def test_noisy_kernels_stop_no_resume(tmp_path, gpus):
    env = gpus(noise=1)
    job = survive(tmp_path, env, "ddp", 2, "kill")
    assert weights_of(job) != weights_of(start(tmp_path / "plain", env, "ddp", 2).finish())


@pytest.mark.parametrize("fault", ["kill", pytest.param("illegal", marks=emulated)])
@pytest.mark.parametrize("layout", ["trainer_zero2", "trainer_zero3"])
def test_the_trainer_resumes_with_deepspeed(tmp_path, gpus, layout, fault):
    assert_plain_bits(tmp_path, gpus(), layout, 2, fault)


def test_hot_standbys_take_over(tmp_path, gpus):
    env = gpus() | {"STEP_S": "3"}
    job = assert_plain_bits(tmp_path, env, "ddp", 2, "kill", ["--standby=hot"])
    assert "standby" in job.errors, job.errors
