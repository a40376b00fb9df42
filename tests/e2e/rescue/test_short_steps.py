"""Faults from outside in an attached job whose steps are quiet, and in its restore."""

import os
import random
import re
import signal
import time

import pytest

import unbroken
from tests.rigs.agent_end import flip_bit
from tests.rigs.attached import UNMODIFIED, Job
from tests.rigs.journals import events, journal
from unbroken.core.order.ledger import UNKNOWN_UNIT
from unbroken.core.ports import SystemClock
from unbroken.training.session.standby import _own_slots

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

COMMAND = ["torchrun", "--standalone", "--nproc-per-node=3", UNMODIFIED / "short_job.py", 1200]


def weights(job):
    return sorted(re.findall(r"weights \d \w+", job.finish().output))


@pytest.mark.deadline
def test_a_second_kill_before_the_root_and_a_flipped_bit_end_in_the_plain_bits(tmp_path):
    job = Job(tmp_path / "hit", COMMAND, attach=["--loops"], env={"UNBROKEN_LOSE_AT_MOST": "1h"})
    dice, killed = random.Random(0), set()

    def worker_after(num_steps):
        def steps():
            pids = map(int, re.findall(r"step of (\d+)\n", job.output))
            return [pid for pid in pids if pid not in killed]

        job.wait_for(lambda: len(steps()) >= num_steps, "it has trained")
        killed.add(pid := steps()[-1])
        return pid

    def roots():
        return [record["step"] for record in journal(job.run) if "rank_roots" in record]

    os.kill(worker_after(dice.randrange(600, 650)), signal.SIGKILL)

    os.kill(pid := worker_after(1), signal.SIGSTOP)
    assert roots() == [0]
    os.kill(pid, signal.SIGKILL)

    os.kill(pid := worker_after(dice.randrange(300, 350)), signal.SIGSTOP)
    for slot in _own_slots(str(job.run), "main", SystemClock()):
        if slot.is_ready:
            stored = [placed for placed in slot.index().pieces if placed.is_stored]
            flip_bit(slot, max(stored, key=lambda placed: placed.size_bytes).piece.pointer)
        slot.close()
    os.kill(pid, signal.SIGKILL)

    assert weights(job) == weights(Job(tmp_path / "plain", COMMAND)) != []
    assert "does not match its checksum" in job.errors
    assert events(job.run, "loaded")[0].step == roots()[1]
    units = [record["units"][0] for record in journal(job.run) if "units" in record]
    assert any(unit.endswith("0" * 24) for unit in units), "no step was quiet"
    assert unbroken.open(job.run).certify().grade == "sequence", job.errors


@pytest.mark.deadline
def test_kills_and_a_nan_between_meetings_end_in_the_plain_bits(tmp_path):
    command = [*COMMAND[:3], UNMODIFIED / "uneven_job.py", 1000]
    variables = {"UNBROKEN_LOSE_AT_MOST": None, "STEP_S": "0.01"}
    job = Job(tmp_path / "hit", command, attach=["--loops"], env=variables)
    dice, struck = random.Random(0), set()

    def quiet_generations():
        records = journal(job.run) if (job.run / "run.json").exists() else []
        return {one["clock"][0][0] for one in records if one.get("units") == [UNKNOWN_UNIT]}

    for number in (signal.SIGKILL, signal.SIGUSR2, signal.SIGKILL):
        job.wait_for(lambda: quiet_generations() - struck, "its steps are quiet")
        struck.update(quiet_generations())
        time.sleep(dice.uniform(0, 0.5))
        pids = re.findall(rf"step of (\d+) as rank {dice.randrange(3)}\n", job.output)
        os.kill(int(pids[-1]), number)

    assert weights(job) == weights(Job(tmp_path / "plain", command)) != []
    assert job.outcome["restarts"] >= 3 and events(job.run, "rollback")
    certificate = unbroken.open(job.run).certify()
    assert certificate.certified and not events(job.run, "diverged"), job.errors
