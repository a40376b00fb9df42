"""Repeated steps are compared with the earlier attempt's, even if its journal reaches the storage
after the restart.
"""

from types import SimpleNamespace

import pytest

from unbroken.core.codec.losses import bits
from unbroken.core.journal.events import ROLLBACK
from unbroken.core.journal.inexact import INEXACT_RESUME
from unbroken.core.journal.records import BeginRecord, StepRecord
from unbroken.training import recomputed
from unbroken.training.progress import Applied

UNITS = ("a" * 32,)


class Storage:
    """A clock, and a journal whose step 5 arrives at a given time."""

    def __init__(self, monkeypatch, arrives_s):
        self.now_s = 0.0
        record = StepRecord(step=5, units=UNITS, num_samples=1, loss="1" * 16, clock=(), time_s=0.0)
        monkeypatch.setattr(
            recomputed, "read_ends", lambda *_: ([], [record] * (self.now_s >= arrives_s))
        )
        self.steps = recomputed.RecomputedSteps(
            None,
            "main",
            SimpleNamespace(generation=1, stored_generation=0, step=4, last_step=5),
            self,
        )

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s += seconds


def test_a_difference_is_found_in_a_journal_that_arrives_during_the_first_step(monkeypatch):
    storage = Storage(monkeypatch, arrives_s=1)
    storage.sleep(2)
    found = storage.steps.compare(5, Applied(0.0, "2" * 16, "applied", 1, UNITS))
    assert found.differing == "loss"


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
    monkeypatch.setattr(recomputed, "read_ends", lambda *_: ([], [first]))
    plan = SimpleNamespace(generation=1, stored_generation=0, step=0, last_step=step)
    steps = recomputed.RecomputedSteps(
        None, "main", plan, SimpleNamespace(monotonic=float), may_round=may_round
    )
    units = ("".join(8 * digit for digit in digits),)
    found = steps.compare(
        step,
        Applied(loss, bits(loss), "applied", 1, units),
        ["batch", "generators", "weights", "carried"],
    )
    assert found.differing == difference
    assert steps.rounded_step == (0 if difference else step)


def step_with(loss):
    return StepRecord(step=5, units=UNITS, num_samples=1, loss=bits(loss), clock=(), time_s=0.0)


ROLLED_BACK = ROLLBACK.record(5, {"reason": "a spike", "at_most": "4"})
OTHER_SPLIT = BeginRecord(
    generation=1,
    base_step=4,
    source="disk",
    loaded_root="",
    world_size=3,
    time_s=0.0,
    differences=(INEXACT_RESUME,),
)


@pytest.mark.parametrize(
    ("journals", "first_attempt"),
    [
        ([[step_with(2.0)], [], []], 0),
        ([[step_with(2.0)], [step_with(3.0)], []], 0),
        ([[step_with(3.0)], [ROLLED_BACK], []], None),
        ([[step_with(3.0), ROLLED_BACK], [step_with(2.0)], []], 1),
        ([[], [OTHER_SPLIT, step_with(3.0)], [step_with(3.0)]], None),
    ],
)
def test_the_oldest_attempt_counts_unless_it_is_meant_to_differ(
    monkeypatch, journals, first_attempt
):
    monkeypatch.setattr(recomputed, "read_ends", lambda _, __, number: 2 * [journals[number]])
    plan = SimpleNamespace(generation=3, stored_generation=0, step=4, last_step=4)
    steps = recomputed.RecomputedSteps(None, "main", plan, SimpleNamespace(monotonic=float))
    found = steps.compare(5, Applied(2.0, bits(2.0), "applied", 1, UNITS))
    assert not found.differing
    assert (steps.generation if found.equal else None) == first_attempt
