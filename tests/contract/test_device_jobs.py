"""Ordinary jobs on accelerators survive a kill with the bits of plain PyTorch.

Without any, test_device.py runs this on the stand-in.
"""

import json

import pytest
import torch

from tests.rigs.device_kinds import ACCELERATORS, ANY_ACCELERATOR, or_skipped
from tests.rigs.launch import run_job
from tests.rigs.paths import ROOT
from tests.scripts.device_job import KILLED_AFTER
from tests.scripts.device_situations import SITUATIONS
from unbroken.snapshot.capture.reserve import RESERVE_BYTES

pytestmark = pytest.mark.long

REAL_DEVICES = or_skipped(
    [kind for kind in ACCELERATORS if kind != "standin"], "a real accelerator"
)


def survive_a_kill(folder, name, ranks, least_ranks=1):
    """Return what each rank found."""
    ranks = min(ranks, torch.accelerator.device_count())
    if ranks < least_ranks:
        pytest.skip(f"needs {least_ranks} devices")
    err = run_job(
        ROOT / "tests/scripts/device_job.py", folder, name, ranks=ranks, timeout_s=600
    ).stderr
    found = [json.loads((folder / f"{rank}.json").read_text()) for rank in range(ranks)]
    assert all(one["is_exact"] and one["resumed_at"] for one in found), (found, err)
    return found


@pytest.mark.checkpoints_only
@pytest.mark.parametrize("kind", ANY_ACCELERATOR)
def test_ddp_resumes_in_mid_epoch_within_the_memory_of_training(kind, tmp_path):
    for found in survive_a_kill(tmp_path, "ddp", 3):
        assert found["resumed_at"] == KILLED_AFTER
        # A rescue's reserve is announced at the start, and is held for the whole job.
        assert found["resume_peak"] <= found["training_peak"] + RESERVE_BYTES * (kind == "cuda"), (
            found
        )
        # Less than any one frozen weight, or any trained one.
        assert found["to_host"] < found["frozen_bytes"] / 4, found


@pytest.mark.parametrize("kind", ANY_ACCELERATOR)
def test_the_trainer_resumes_under_ddp(kind, tmp_path):
    pytest.importorskip("transformers")
    for found in survive_a_kill(tmp_path, "trainer", 2, least_ranks=2):
        assert (found["device"], found["wrapper"]) == (kind, "DistributedDataParallel")


@pytest.mark.parametrize("kind", ANY_ACCELERATOR)
@pytest.mark.parametrize("driver", ["", "run:"], ids=["follow", "Run"])
def test_fsdp2_resumes_with_cpu_offloading(kind, driver, tmp_path):
    survive_a_kill(tmp_path, f"{driver}offload", 2, least_ranks=2)


@pytest.mark.parametrize("name", [name for name, one in SITUATIONS.items() if one.needs])
@pytest.mark.parametrize("kind", REAL_DEVICES)
def test_gpu_libraries_and_cuda_graphs_resume(kind, name, tmp_path):
    situation = SITUATIONS[name]
    if missing := situation.missing(kind):
        pytest.skip(f"{name} needs {' and '.join(missing)}")
    # `Run` holds the gradients of one unit while it computes the next.
    driver = "run:" if name == "compiled" else ""
    survive_a_kill(tmp_path, driver + name, situation.ranks, least_ranks=situation.ranks)
