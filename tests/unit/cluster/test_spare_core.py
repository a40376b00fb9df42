"""Background processes begin their work only on a core that the workers leave."""

import os
import subprocess
import sys

import pytest

from tests.rigs.waiting import wait_until
from unbroken.cluster.launcher import spare_core
from unbroken.cluster.launcher.spare_core import PATIENCE_S, SpareCore


class Clock:
    now_s = 0.0

    def monotonic(self):
        return self.now_s


def answers(monkeypatch, cores, seconds_by_pid):
    """Return the answer after each second, given the CPU time of the processes until then."""
    monkeypatch.setattr(spare_core.cgroups, "usable_cores", lambda: cores)
    clock = Clock()
    rule, found = SpareCore(clock), []
    for used_s in seconds_by_pid:
        clock.now_s += 1
        monkeypatch.setattr(spare_core, "_cpu_seconds", lambda _, used_s=used_s: used_s)
        found.append(rule.allows(used_s, waited_s=clock.now_s))
    return found


@pytest.mark.parametrize(
    ("cores", "used_s", "is_allowed"), [(2, 1.8, False), (2, 1.0, True), (64, 17.0, True)]
)
def test_work_begins_if_the_workers_leave_a_core(monkeypatch, cores, used_s, is_allowed):
    assert answers(monkeypatch, cores, [{7: 5.0}, {7: 5.0 + used_s}]) == [False, is_allowed]


def test_new_workers_are_measured_first_and_a_new_child_counts(monkeypatch):
    used_s = [{7: 9.0}, {8: 0.1}, {8: 1.0, 9: 0.9}, {8: 1.1, 9: 1.8}]
    assert answers(monkeypatch, 2, used_s) == [False, False, False, True]


def test_busy_workers_put_the_work_off_only_for_a_while(monkeypatch):
    found = answers(monkeypatch, 2, [{7: 2.0 * second} for second in range(int(PATIENCE_S))])
    assert found == [False] * (len(found) - 1) + [True]


@pytest.mark.long
def test_the_time_of_a_workers_children_is_read():
    with subprocess.Popen([sys.executable, "-S", "-c", "while True: pass"]) as child:
        try:
            wait_until(lambda: spare_core._cpu_seconds([os.getpid()])[child.pid] > 0, "CPU time")
        finally:
            child.kill()
