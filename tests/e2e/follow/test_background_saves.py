"""A save that outlives its step is repeated after a kill, and finished at a stop."""

import os
import re
import signal

import pytest
import torch

from tests.rigs.attached import Job
from tests.rigs.paths import ROOT

pytestmark = [pytest.mark.long, pytest.mark.warm]

SCRIPT = ROOT / "tests/scripts/background_saves.py"
DEFAULTS = {"UNBROKEN_LOSE_AT_MOST": None}


@pytest.mark.parametrize(("kind", "victim"), [("dcp", 1), ("thread", 0), ("thread", 1)])
def test_a_kill_during_a_save_resumes_before_it(tmp_path, kind, victim):
    command = ["torchrun", "--nproc-per-node", "2", SCRIPT, kind]
    # On a busy machine, the default might take no snapshot after step 4 anyway.
    env = DEFAULTS | {"UNBROKEN_SNAPSHOT_EVERY": "1 step"}
    job = Job(tmp_path, command, attach=["--loops"], env=env)
    waiting = [tmp_path / f"waiting-{rank}" for rank in range(2)]
    job.wait_for(lambda: all(path.exists() for path in waiting), "step 8")
    os.kill(int(waiting[victim].read_text()), signal.SIGKILL)
    job.wait_for(lambda: "workers started again" in job.errors, "the restart")
    (tmp_path / "go").touch()
    job.finish()
    assert re.findall(r"Resumed from step (\d+)", job.errors) in (["3"], ["4"]), job.errors
    assert (tmp_path / ("step-4/.metadata" if kind == "dcp" else "step-4.pt")).exists()
    assert "WARNING" not in job.errors, job.errors


def test_a_stop_waits_for_a_daemon_thread_that_saves(tmp_path):
    job = Job(tmp_path, ["python", SCRIPT, "thread"], attach=["--loops"], env=DEFAULTS)
    job.wait_for((tmp_path / "waiting-0").exists, "step 8")
    job.process.send_signal(signal.SIGTERM)
    (tmp_path / "go").touch()
    job.process.wait()
    assert torch.load(tmp_path / "step-4.pt").shape == (2, 4), job.errors
    assert not os.listdir(job.run / ".launch/background")
