"""A job whose last checkpoint does not reach `copy_to` waits as in an outage, and then fails."""

import pytest

import unbroken
from tests.rigs.attached import Job

pytestmark = [pytest.mark.long, pytest.mark.warm, pytest.mark.usefixtures("runtime")]

SCRIPT = """
import os, time
from pathlib import Path
import torch

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(6):
    optimizer.zero_grad()
    model(torch.ones(4)).square().sum().backward()
    optimizer.step()
    print("step", step, flush=True)
    while step == 2 and os.path.exists("../hold"):
        time.sleep(0.05)
Path("model.txt").write_text("trained")
"""


def launch(tmp_path, outage_s):
    env = {
        "UNBROKEN_COPY_TO": f"file://{tmp_path}/site/copy",
        "UNBROKEN_OUTAGE_TIMEOUT_S": outage_s,
    }
    return Job(tmp_path / "job", ["python", "train.py"], attach=["--loops"], env=env)


def in_outage(tmp_path, outage_s):
    """Return a job whose copy fails from its third step on."""
    (tmp_path / "job").mkdir()
    (tmp_path / "job/train.py").write_text(SCRIPT)
    (tmp_path / "hold").touch()
    job = launch(tmp_path, outage_s)
    job.wait_for(lambda: any(tmp_path.glob("site/copy/runs/main/log/*1.json")), "the first copy")
    job.wait_for(lambda: "step 2" in job.output, "the third step")
    (tmp_path / "site/copy/packs").rename(tmp_path / "packs")
    (tmp_path / "site/copy/packs").touch()
    (tmp_path / "hold").unlink()
    return job


def repair(tmp_path):
    (tmp_path / "site/copy/packs").unlink()
    (tmp_path / "packs").rename(tmp_path / "site/copy/packs")


def test_it_fails_after_the_scripts_own_save_and_the_same_command_completes_the_copy(tmp_path):
    job = in_outage(tmp_path, "1").finish(5)
    assert "the last checkpoint is not in" in job.errors and job.outcome["restarts"] == 0
    assert (job.folder / "model.txt").exists()
    repair(tmp_path)
    launch(tmp_path, "600").finish()
    assert unbroken.open(tmp_path / "site/copy").steps()[-1].step == 6


def test_it_outlasts_a_short_outage(tmp_path):
    job = in_outage(tmp_path, "600")
    job.wait_for(lambda: "waiting up to 600 s" in job.errors, "the wait at the exit")
    repair(tmp_path)
    job.finish()
    assert unbroken.open(tmp_path / "site/copy").steps()[-1].step == 6
