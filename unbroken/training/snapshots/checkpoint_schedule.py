"""Decide when a checkpoint is due, and predict the long evaluations that deserve a snapshot first.

With `lose_at_most="10 min"`, for example, a checkpoint is due at the last boundary before ten
minutes have passed since the previous one. `IntervalTuner` asks at each step, and sets the
interval.
"""

from __future__ import annotations

from unbroken.core.options.intervals import Interval
from unbroken.core.ports import Clock
from unbroken.training.snapshots.memory_schedule import RETRY_S
from unbroken.worker.preempt import EVALUATION_S


class CheckpointSchedule:
    """Decides when a snapshot for storage is due.

    A due snapshot waits for a free slot, so that `lose_at_most` holds. If that wait times out,
    storage is too slow: the user is warned, and snapshots are taken as soon as a slot is free,
    without waiting, until one is on time again.

    Attributes:
        due: Take a snapshot at the coming boundary. All ranks set it to the same value.
        saved_s: When the newest snapshot for storage was taken.
        is_behind: Storage does not keep up.
        is_overdue: A snapshot has been postponed.
    """

    def __init__(self, interval: Interval, clock: Clock, step: int) -> None:
        self.interval = interval
        self.is_behind = self.is_overdue = False
        self._clock = clock
        self.saved_s = self._done_s = self._retry_s = clock.monotonic()
        self._step_s = 0.0
        self.due = interval.due(step + 1, 0.0, 0.0)

    def step_done(self) -> None:
        """Record an applied step, and track the longest recent step time."""
        now = self._clock.monotonic()
        self._step_s = max(now - self._done_s, 0.9 * self._step_s)
        self._done_s = now

    def take_over(self, saved_s: float, *, is_owed: bool) -> None:
        """Continue the schedule of an earlier group of ranks.

        With `is_owed`, the loss of a rank may have prevented a checkpoint, so one is due now.
        """
        self.saved_s = saved_s
        self.due |= is_owed

    def saved(self) -> None:
        """Record that a snapshot was taken."""
        self.saved_s = self._clock.monotonic()
        self.is_behind = self.is_overdue
        self.is_overdue = False

    def missed(self) -> None:
        """Record that a due snapshot found no free slot in time."""
        self.is_behind = self.is_overdue = True

    def failed(self) -> None:
        """Delay the next checkpoint after a failed one. A time-based interval would otherwise retry
        at every step.
        """
        self._retry_s = self._clock.monotonic() + min(RETRY_S, self.interval.seconds or 0.0)

    def catch_up(self, due: bool, has_room: bool) -> bool:
        """Return True to schedule a checkpoint while storage `is_behind`.

        One that is `due` by the interval is postponed until a slot is free (`has_room`), and the
        coming boundary does not take one already.
        """
        self.is_overdue |= due and not has_room
        return has_room and (due or self.is_overdue) and not self.due

    def due_after(self, step: int) -> bool:
        """Return True if a checkpoint will be due at the boundary of `step`.

        That is two steps after the last applied one, because the answer has to reach all ranks in
        the flags of the step between.
        """
        now_s = self._clock.monotonic()
        if now_s < self._retry_s:
            return False
        # The coming boundary's snapshot has not been taken yet.
        saved_s = now_s + self._step_s if self.due else self.saved_s
        return self.interval.due(step, now_s + 2 * self._step_s - saved_s, self._step_s)


class LongEvaluations:
    """Predicts the next long evaluation.

    A stop request may cut it short, and a snapshot before it limits the loss to one step.
    """

    def __init__(self) -> None:
        self._before: list[int] = []

    def took(self, seconds: float, boundary: int) -> None:
        """Record an evaluation that followed the boundary of step `boundary`.

        Short ones are ignored, because they are never cut.
        """
        if seconds >= EVALUATION_S and boundary not in self._before:
            self._before = [*self._before[-1:], boundary]

    def expected_after(self, boundary: int) -> bool:
        """Return True if the spacing of the last two evaluations predicts one after this boundary.
        Evaluations after steps 100 and 200 predict one after step 300.
        """
        return len(self._before) == 2 and boundary == 2 * self._before[1] - self._before[0]
