"""What one of three ranks meets between two meetings reaches all of them, at one step."""

import pytest

from tests.rigs.attached import Job
from tests.rigs.journals import events
from tests.rigs.paths import SCRIPTS

pytestmark = pytest.mark.long

EVENT_STEP = 70


def start(folder, event):
    script = folder / "train.py"
    script.write_text((SCRIPTS / "short_steps_on_ranks.py").read_text())
    command = ["torchrun", "--nproc-per-node", "3", script, event]
    flags = ["--loops", "--max-restarts", "0"]
    return Job(folder, command, attach=flags, env={"UNBROKEN_LOSE_AT_MOST": "1h"})


def saved_steps(job):
    return sorted({event.step for event in events(job.run, "captured")})


def test_a_save_of_rank_0_alone_causes_one_checkpoint_and_the_logs_none(tmp_path):
    first, after_save, last = saved_steps(start(tmp_path, "save").finish())
    assert (first, last) == (0, 200)
    assert EVENT_STEP <= after_save < EVENT_STEP + 50


@pytest.mark.deadline
def test_a_stop_waits_for_two_overdue_steps_and_not_for_the_planned_meeting(tmp_path):
    job = start(tmp_path, "slow")
    job.process.wait(300)
    assert [event.step for event in events(job.run, "stopped")] == [EVENT_STEP + 2], job.errors
    assert saved_steps(job)[:2] == [0, EVENT_STEP + 2]
