"""Adapt the checkpoint interval while training, for `lose_at_most="auto"` and for steering. Only rank 0 does."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import asdict

from unbroken.core.intervals import Interval
from unbroken.core.log import logger
from unbroken.core.messages import Plan
from unbroken.core.records import EventRecord
from unbroken.planner.quantities import duration
from unbroken.planner.tuning import MAX_INTERVAL_S, AutoInterval, retune
from unbroken.training.context import Counters, RunContext
from unbroken.training.session.snapshot_schedule import SnapshotSchedule
from unbroken.training.steering import Steering
from unbroken.training.timing import Timings


class IntervalTuner:
    """Sets the interval of `schedule`, and writes each change to `journal`.

    Attributes:
        timings: The measurements that it decides from.
        steering: The source of decisions if the run is steered.
    """

    def __init__(
        self, context: RunContext, plan: Plan, counters: Counters, schedule: SnapshotSchedule, journal: Callable[[EventRecord], None]
    ) -> None:
        config, is_first = context.config, context.exchange.rank == 0
        self._context, self._counters, self._schedule, self._journal = context, counters, schedule, journal
        self.timings = Timings()
        steers = config.steer and is_first and config.replay is None and config.trial is None
        self.steering = Steering(context, plan, counters, self.timings) if steers else None
        self._is_tuning = isinstance(config.interval, AutoInterval) and is_first and not steers

    def saved(self, stall_s: float, generation: int) -> None:
        """Record the snapshot of a checkpoint, and choose the interval anew."""
        step, committed = self._counters.step, self._context.link.committed
        self.timings.stalls_s.append(stall_s)
        self.timings.writes_s.append(committed.seconds if committed else 0)
        seen = self.timings.observed(step, generation) if self._is_tuning else None
        if seen is not None and (change := retune(self._schedule.interval.seconds or 1.0, seen)):
            self._schedule.interval = Interval(seconds=change.interval_s)
            self._journal(EventRecord(name="retuned", step=step, facts=asdict(change)))
            logger.info(f"a checkpoint every {duration(change.interval_s)} from step {step}: {change.reason}")

    def steer(self) -> bool:
        """Apply and journal a finished decision, if there is one. Returns True if it asks for a snapshot."""
        if self.steering is None or (taken := self.steering.take()) is None:
            return False
        (decision, is_new), given, before = taken, self._context.config.interval, self._schedule.interval
        longest = Interval(seconds=MAX_INTERVAL_S) if isinstance(given, AutoInterval) else given
        self._schedule.interval = longest if decision.interval_s is None else Interval(seconds=decision.interval_s)
        if is_new:
            self._journal(EventRecord(name="steered", step=self._counters.step, facts=asdict(decision)))
            if self._schedule.interval != before or decision.snapshot or decision.distrusted:
                logger.info(f"steering at step {self._counters.step}: {decision.reason}")
        return is_new and decision.snapshot

    def close(self) -> None:
        """Stop steering."""
        if self.steering is not None:
            self.steering.close()
