"""Unchanged jobs with noisy gradients on a full device, killed from outside."""

import os
import random
import re
import signal
import time

import pytest

import unbroken
from tests.rigs.attached import UNMODIFIED, Job
from tests.rigs.device_kinds import STANDIN
from tests.rigs.journals import events

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

KILLS = 10 if os.environ.get("UNBROKEN_CAMPAIGN") else 2


@pytest.mark.parametrize("kind", STANDIN)
@pytest.mark.parametrize("driver", ["loops", "trainer"])
def test_kills_raise_no_alarm_and_standbys_stay_away(kind, driver, tmp_path):
    env = {
        "STANDIN_NOISE": "1e-3",
        "STANDIN_MEMORY_BYTES": str(400 << 20),
        "UNBROKEN_LOSE_AT_MOST": "10 steps",
        "UNBROKEN_SNAPSHOT_EVERY": "off",
    }
    job = Job(
        tmp_path,
        ["torchrun", "--standalone", UNMODIFIED / "noisy_job.py", driver, 150 + 40 * KILLS],
        attach=["--standby", "hot", *["--loops"] * (driver == "loops")],
        env=env,
        path=[os.environ["PYTHONPATH"]],
    )
    dice, killed = random.Random(0), set()

    def steps():
        return [
            pid for pid in map(int, re.findall(r"step of (\d+)\n", job.output)) if pid not in killed
        ]

    for _ in range(KILLS):
        job.wait_for(lambda: len(steps()) > 24, "it has trained")
        assert not job.standbys()
        time.sleep(dice.uniform(0, 0.1))  # so that the kill comes at any moment of a step
        killed.add(pid := steps()[-1])
        os.kill(pid, signal.SIGKILL)
    job.finish()

    assert "WARNING" not in job.errors and not events(job.run, "diverged"), job.errors
    assert job.errors.count("may be nondeterministic") == 1
    assert "of each device's memory" in job.errors
    assert events(job.run, "rounded") and unbroken.open(job.run).certify().grade == "sequence"
