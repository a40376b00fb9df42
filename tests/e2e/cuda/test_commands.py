"""The commands that look at GPUs, and what an attached job adds to a step there."""

# ruff: noqa: F811

import re

import pytest

from tests.rigs import cuda
from tests.rigs.attached import UNMODIFIED, Job
from tests.rigs.cuda.fixture import gpus  # noqa: F401

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def test_doctor_names_the_gpus_the_driver_and_nccl(tmp_path, gpus):
    job = Job(tmp_path, ["unbroken", "doctor", "--json"], env=gpus()).finish()
    assert re.search(r"\d x NVIDIA .*; driver \d.*; NCCL 2\.", job.output)


def test_the_selftest_passes(tmp_path, gpus):
    command = ["unbroken", "selftest", "--device", "cuda", "--small", "--job", "full", "--fill=2"]
    assert "passed on" in Job(tmp_path, command, env=gpus()).finish().output


@pytest.mark.skipif(cuda.has_real_gpus(), reason="the emulator counts")
def test_a_quiet_step_adds_one_launch_and_no_wait_allocation_or_copy(tmp_path, gpus):
    def counts(name, attach):
        env = gpus() | {"UNBROKEN_LOSE_AT_MOST": None}
        job = Job(tmp_path / name, ["python", UNMODIFIED / "gpu_counts.py"], attach=attach, env=env)
        return [*map(int, job.finish().output.splitlines()[:4])]

    waits, launches, allocations, copied = counts("plain", None)
    assert counts("attached", ["--loops"]) == [waits, launches + 1, allocations, copied]
