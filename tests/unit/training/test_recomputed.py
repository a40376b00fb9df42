"""Repeated steps are compared with the earlier attempt's, even if its journal reaches the storage
after the restart.
"""

from types import SimpleNamespace

import pytest

from unbroken.core.codec.losses import bits
from unbroken.core.journal.records import StepRecord
from unbroken.training import recomputed
from unbroken.training.progress import Applied

UNITS = ("a" * 32,)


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


@pytest.mark.parametrize(
    ("may_round", "step", "digits", "loss", "difference"),
    [
        (True, 1, "aa11", 2.0, ""),
        (False, 1, "aa11", 2.0, "weights"),
        (True, 2, "a000", 2.01, ""),
        (True, 2, "aa11", 2.01, ""),
        (True, 1, "aa11", 2.01, "loss"),
        (True, 2, "aa11", 2.1, "loss"),
        (True, 2, "aa11", float("nan"), "loss"),
        (True, 1, "a111", 2.0, "generators"),
        (True, 50, "a111", 2.5, ""),
        (True, 50, "1a11", 2.0, "batch"),
    ],
)
def test_rounding_is_told_from_lost_state(monkeypatch, may_round, step, digits, loss, difference):
    first = StepRecord(step=step, units=UNITS, num_samples=1, loss=bits(2.0), clock=(), time_s=0.0)
    monkeypatch.setattr(recomputed, "read_ends", lambda *_: (None, [first]))
    plan = SimpleNamespace(generation=1, step=0, last_step=step)
    steps = recomputed.RecomputedSteps(
        None, "main", plan, SimpleNamespace(monotonic=float), may_round=may_round
    )
    units = ("".join(8 * digit for digit in digits),)
    found = steps.compare(
        step,
        Applied(loss, bits(loss), "applied", 1, units),
        ["batch", "generators", "weights", "carried"],
    )
    assert found.rpartition(" ")[2] == difference
    assert steps.rounded_step == (0 if difference else step)
