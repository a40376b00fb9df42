"""A killed rank is reported if its peers wait for it, and a killed helper is not."""

import os
import signal
import subprocess
from types import SimpleNamespace

import pytest

from unbroken.cluster.pool import early_ranks
from unbroken.core.ports import SystemClock
from unbroken.worker.attached_link import RankBegan

OWN = "main.py"


@pytest.mark.long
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
        for pid in [os.getpid(), *(process.pid for process in processes)]:
            ranks.note_rendezvous(pid, is_waiting=True)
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


class FirstExit:
    """Stands in for `MemberExits`. Only process 100 has exited."""

    def watch(self, pid):
        pass

    def collect(self, living, on_exits):
        ended = living() & {100}
        on_exits(dict.fromkeys(ended, -1))
        return ended


@pytest.mark.parametrize(
    ("processes", "members", "is_awaited"),
    [
        pytest.param({100: (1, OWN, 10)}, [], True, id="the parent is rank 0"),
        pytest.param({100: (1, OWN, 10)}, [10], True, id="the parent has begun"),
        pytest.param({100: (0, OWN, 10), 11: (1, OWN, 10)}, [], True, id="the parent waits"),
        pytest.param({100: (0, "a.py", 10), 11: (1, "a.py", 10)}, [], True, id="another script"),
        pytest.param({100: (0, "-c", 10), 11: (0, "-c", 10)}, [10], False, id="two sandboxes"),
        pytest.param({100: (0, "-c", 20), 11: (0, "-c", 20)}, [10], False, id="those of a pool"),
        pytest.param({11: (1, OWN, 10), 100: (0, OWN, 10)}, [10, 11], False, id="rank 0's own"),
        pytest.param({11: (1, OWN, 10), 100: (1, OWN, 21)}, [10, 11], False, id="in rank 1's pool"),
    ],
)
def test_a_killed_helper_is_no_lost_rank(monkeypatch, processes, members, is_awaited):
    """`processes` has the rank, the script and the parent of each. 20 and 21 are pools."""
    parents = {10: 1, 20: 10, 21: 11} | {pid: one[2] for pid, one in processes.items()}
    monkeypatch.setattr(early_ranks, "NOTICED_WITHIN_S", 0)
    monkeypatch.setattr(early_ranks, "MemberExits", FirstExit)
    monkeypatch.setattr(early_ranks, "exiting_code", lambda _: -signal.SIGKILL)
    monkeypatch.setattr(early_ranks, "is_alive", lambda pid: pid != 100)
    stats = {pid: ["S", str(parent)] for pid, parent in parents.items()}
    monkeypatch.setattr(early_ranks, "stat_fields", lambda pid: stats.get(pid, []))
    ranks = early_ranks.EarlyRanks(SystemClock())
    for pid, (rank, script, parent) in processes.items():
        ranks.add(pid, RankBegan(rank, script, parent=parent), [OWN])
    for pid in parents:
        ranks.note_rendezvous(pid, is_waiting=True)
    assert [one.pid for one in ranks.awaited(members)] == [100] * is_awaited


@pytest.fixture
def clock():
    return SimpleNamespace(now_s=0.0)


@pytest.fixture
def pair(monkeypatch, clock):
    """Rank 1 is killed at time 0. Rank 0, which is process 11, lives on."""
    monkeypatch.setattr(early_ranks, "MemberExits", FirstExit)
    monkeypatch.setattr(early_ranks, "exiting_code", lambda _: -signal.SIGKILL)
    monkeypatch.setattr(early_ranks, "is_alive", lambda pid: pid != 100)
    monkeypatch.setattr(early_ranks, "stat_fields", lambda _: [])
    ranks = early_ranks.EarlyRanks(SimpleNamespace(monotonic=lambda: clock.now_s))
    for rank, pid in enumerate([11, 100]):
        ranks.add(pid, RankBegan(rank, "infer.py", parent=10), [OWN])
    assert not ranks.awaited([])
    return ranks


def test_a_peer_that_just_works_on_waits_for_nobody(pair, clock):
    clock.now_s = 600
    assert not pair.awaited([])


@pytest.mark.parametrize("then", ["waits", "meets the others", "the rank is started again"])
def test_a_peer_may_reach_the_rendezvous_late(pair, clock, then):
    clock.now_s = 600
    assert not pair.awaited([])
    pair.note_rendezvous(11, is_waiting=True)
    assert not pair.awaited([])
    if then == "meets the others":
        pair.note_rendezvous(11, is_waiting=False)
    elif then == "the rank is started again":
        pair.add(101, RankBegan(1, "infer.py", parent=10), [OWN])
    clock.now_s += early_ranks.NOTICED_WITHIN_S
    assert [one.pid for one in pair.awaited([])] == [100] * (then == "waits")
    assert not pair.awaited([])
