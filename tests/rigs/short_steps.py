"""Make a test's steps count as short from the second on, however long they take."""

from unbroken.training import timing
from unbroken.training.own_loops import step_queue
from unbroken.training.rescue import budget
from unbroken.training.session import interval_tuner
from unbroken.training.snapshots import memory_schedule


def count_as_short(monkeypatch):
    limits = {"TRIAL_STEPS": 1, "TRIAL_S": 0, "RECORD_SHARE": 1e-9, "LONG_STEP_S": 99}
    limits |= {"REPLICATED_TRIAL_STEPS": 1, "REPLICATED_TRIAL_S": 0}
    limits["REPLICATED_SHARE"] = limits["RECORD_SHARE"]
    for name, value in limits.items():
        monkeypatch.setattr(budget, name, value)


def meet_every(monkeypatch, num_steps):
    """Also leave out the automatic snapshots, whose steps would be further meetings."""
    count_as_short(monkeypatch)
    monkeypatch.setattr(interval_tuner, "MAX_QUIET_STEPS", num_steps - 1)
    monkeypatch.setattr(interval_tuner, "MAX_QUIET_S", 1e6)
    monkeypatch.setattr(step_queue, "OVERDUE_S", 1e6)
    # A busy machine pauses the thread, and such a pause would be journalled as an evaluation.
    monkeypatch.setattr(timing, "MIN_PAUSE_S", 1e6)
    monkeypatch.setattr(memory_schedule, "is_affordable", lambda *_: False)
