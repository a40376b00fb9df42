"""A killed rank is reported if its peers wait for it, and a killed helper is not."""

import os
import signal
import subprocess

import pytest

from unbroken.cluster.pool import early_ranks
from unbroken.core.ports import SystemClock
from unbroken.worker.attached_link import RankBegan

pytestmark = pytest.mark.long

OWN = "main.py"


@pytest.mark.parametrize(
    ("children", "is_member", "is_awaited"),
    [
        ([(1, OWN)], False, True),
        ([(0, "train.py"), (1, "train.py")], False, True),
        ([(1, OWN)], True, False),
        ([(1, "monitor.py")], False, False),
        ([(0, OWN)], False, False),
        ([(0, "monitor.py"), (1, OWN)], False, False),
    ],
)
def test_the_first_child_is_killed(monkeypatch, children, is_member, is_awaited):
    monkeypatch.setattr(early_ranks, "NOTICED_WITHIN_S", 0)
    ranks = early_ranks.EarlyRanks(SystemClock())
    processes = [subprocess.Popen(["sleep", "600"]) for _ in children]
    try:
        for process, (rank, script) in zip(processes, children, strict=True):
            ranks.add(process.pid, RankBegan(rank, script, parent=os.getpid()), [f"src/{OWN}"])
        first = processes[0].pid
        members = [first] * is_member
        assert not ranks.awaited(members)
        os.kill(first, signal.SIGKILL)
        os.waitid(os.P_PID, first, os.WEXITED | os.WNOWAIT)
        assert [one.pid for one in ranks.awaited(members)] == [first] * is_awaited
        assert not ranks.awaited(members)
    finally:
        for process in processes:
            process.kill()
            process.wait()
