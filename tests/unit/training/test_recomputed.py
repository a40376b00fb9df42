"""Repeated steps are compared with the earlier attempt's, even if its journal reaches the storage
after the restart.
"""

from types import SimpleNamespace

import pytest

from unbroken.core.records import StepRecord
from unbroken.training import recomputed
from unbroken.training.progress import Applied

UNITS = ("0" * 32,)


class Storage:
    """A clock, and a journal whose step 5 arrives at a given time."""

    def __init__(self, monkeypatch, arrives_s):
        self.now_s = 0.0
        record = StepRecord(step=5, units=UNITS, num_samples=1, loss="1" * 16, clock=(), time_s=0.0)
        monkeypatch.setattr(
            recomputed, "read_ends", lambda *_: (None, [record] * (self.now_s >= arrives_s))
        )
        self.steps = recomputed.RecomputedSteps(
            None, "main", SimpleNamespace(generation=1, step=4, last_step=5), self
        )

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s += seconds


def test_a_difference_is_found_in_a_journal_that_arrives_during_the_first_step(monkeypatch):
    storage = Storage(monkeypatch, arrives_s=1)
    storage.sleep(2)
    assert "different loss" in storage.steps.compare(5, Applied(0.0, "2" * 16, "applied", 1, UNITS))


@pytest.mark.parametrize(("arrives_s", "is_found"), [(0, True), (3, True), (60, False)])
def test_a_late_journal_is_awaited_for_a_limited_time(monkeypatch, arrives_s, is_found):
    storage = Storage(monkeypatch, arrives_s)
    assert storage.steps.wait_for(5) == is_found
    assert storage.now_s == pytest.approx(min(arrives_s, recomputed.WAIT_S), abs=0.21)
