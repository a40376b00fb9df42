"""Adapt the time between checkpoints while training. Only rank 0 does, in one of three ways:

- *paced*, without `lose_at_most`: the interval grows if the storage is slow (`pace`).
- *tuned*, with `lose_at_most="auto"`: it follows from the measured costs (`saved`).
- *steered*, with `--steer`: it follows the decisions of `training/steering.py` (`_steer`).

The plan travels with a step's flags, so it looks ahead. With 7 steps finished, the flags of step 8
say whether a checkpoint follows step 9. They also say how many quiet steps follow step 8.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from msgspec.structs import asdict, replace

from unbroken.core.journal.events import RETUNED, STEERED
from unbroken.core.journal.records import EventRecord
from unbroken.core.limits import PERSIST_TIMEOUT_S
from unbroken.core.log import logger
from unbroken.core.options.intervals import Interval
from unbroken.core.ports import COST_CLOCK
from unbroken.core.protocol.messages import Committed, Plan
from unbroken.core.readable.wear import Wear
from unbroken.planner.quantities import duration
from unbroken.planner.tuning import (
    HYSTERESIS,
    MAX_INTERVAL_S,
    AutoInterval,
    Retuned,
    default_interval_s,
    forecast_loss,
    paced_interval_s,
    retune,
)
from unbroken.snapshot.capture.copying import is_frozen
from unbroken.state.flatten import Item
from unbroken.training.connections import Connections
from unbroken.training.progress import Counters
from unbroken.training.session.grace import GraceCheck
from unbroken.training.settings import RunSettings
from unbroken.training.snapshots.checkpoint_schedule import CheckpointSchedule, LongEvaluations
from unbroken.training.snapshots.memory_plan import MemoryPlan
from unbroken.training.snapshots.slot_pool import SlotPool
from unbroken.training.steering import Steering
from unbroken.training.timing import Timings

SLOW_WRITE_S = 10.0
"""Storage is slow if a checkpoint takes longer.

Without `lose_at_most`, the script never waits longer for one.
"""

MAX_QUIET_S = 1.0
MAX_QUIET_STEPS = 128
"""How far the journal, the checks and a stop request may lag behind short steps."""


class Outlook(NamedTuple):
    """What rank 0 tells the others with each step."""

    is_checkpoint_due: bool
    is_storage_slow: bool


def first_interval(settings: RunSettings, memory: MemoryPlan, num_nodes: int) -> Interval:
    """Return `lose_at_most`, or else the shortest default interval that spares the disk."""
    if not settings.config.is_paced:
        return settings.config.interval
    wear = Wear.of(settings.directory, num_nodes * memory.changing_bytes, 1.0)
    return Interval(seconds=default_interval_s(wear.gentle_interval_s(1.0)))


class IntervalTuner:
    """Chooses the time between two checkpoints.

    Owns the checkpoint schedule, and writes each change of its interval to `journal`.

    Attributes:
        timings: The measurements that it decides from.
        steering: The source of decisions if the run is steered.
        write_s: How long the next checkpoint is expected to take, or 0 while that is unknown. Kept
            on all ranks.
    """

    def __init__(
        self,
        settings: RunSettings,
        connections: Connections,
        plan: Plan,
        counters: Counters,
        *,
        journal: Callable[[EventRecord], None],
        began_s: float,
    ) -> None:
        config = settings.config
        is_first = connections.exchange.rank == 0
        self._settings = settings
        self._connections = connections
        self._counters = counters
        self.schedule = CheckpointSchedule(config.interval, COST_CLOCK, counters.step)
        self.evaluations = LongEvaluations()
        self.grace = GraceCheck()
        self._journal = journal
        self.timings = Timings()
        steers = config.steer and is_first
        self.steering: Steering | None = None
        if steers:
            self.steering = Steering(settings, plan, counters, self.timings, began_s)
        self._is_tuning = isinstance(config.interval, AutoInterval) and is_first and not steers
        self._is_pacing = config.is_paced and is_first
        self.write_s = 0.0
        self._measured: Committed | None = None
        self._paced: Committed | None = None
        self._first_interval = config.interval
        self._growth = 1.0
        """The expected size of later checkpoints, divided by that of step 0."""
        self._first_step = plan.step
        self._lost_step = plan.last_step + 1
        """The first step that the journal of the failed generation lacks."""
        self._has_restarted = plan.generation > 0

    @property
    def typical_commit(self) -> Committed | None:
        """The newest commit, unless its write had to compete with the start of the job."""
        committed = self._connections.link.committed
        return committed if committed is not None and committed.step > self._first_step else None

    def expect(self, items: Sequence[Item], future: Sequence[Item]) -> None:
        """Note how later checkpoints differ from that of step 0: they add the optimizer's `future`
        state, and reuse frozen tensors.
        """
        later_bytes = sum(item.nbytes for item in (*items, *future) if not is_frozen(item))
        self._growth = later_bytes / max(1, sum(item.nbytes for item in items))

    def fit(self, memory: MemoryPlan) -> None:
        """Fit the default interval to the size of the state."""
        interval = first_interval(self._settings, memory, len(self._connections.nodes.groups))
        if interval != self._first_interval:
            self._first_interval = self.schedule.interval = interval
            if self.steering is not None:
                self.steering.longest = interval

    def look_ahead(self, slots: SlotPool, generation: int, *, is_held: bool = False) -> Outlook:
        """Plan the boundary after the coming one. Only rank 0's answer counts.

        `is_held` means that the script is saving in the background. A checkpoint of the default
        interval then waits. A `lose_at_most` that the user has set is kept all the same.
        """
        boundary = self._counters.step + 2
        link = self._connections.link
        schedule = self.schedule

        # A write that has just ended may lengthen the interval. The agent reports it before it
        # releases the slot, so poll second.
        is_writing = slots.is_writing()
        if self._is_pacing and schedule.due_after(boundary):
            link.poll()
            self.pace(generation)

        is_slow = self._is_slow(is_writing=is_writing)
        is_due = schedule.due_after(boundary)
        if not is_due and not is_slow:
            is_due = self.evaluations.expected_after(boundary)
        is_put_off = is_held and self._is_pacing
        if is_due and (is_put_off or self._must_wait(is_writing=is_writing)):
            is_due = False

        # Both calls consume a request, so neither may be skipped.
        is_requested = link.take_snapshot_request()
        is_steered = self._steer()
        is_due = is_due or is_requested or is_steered

        if schedule.is_behind:
            is_due = schedule.catch_up(is_due, slots.has_room())
        return Outlook(is_checkpoint_due=is_due, is_storage_slow=is_slow)

    def quiet_steps(self) -> int:
        """Return how many steps after the coming one may go without a meeting.

        Call only if the coming boundary plans no checkpoint.
        """
        config = self._settings.config
        ends_s = self.timings.ends_s
        needs_each_step = self.steering is not None or config.snapshot_every not in (None, "off")
        if needs_each_step or self.schedule.due or len(ends_s) < 2:
            return 0
        step_s = (ends_s[-1] - ends_s[0]) / (len(ends_s) - 1)
        if len(ends_s) > 2:  # one long step may have been an evaluation, but two are the new pace
            step_s = max(step_s, min(ends_s[-1] - ends_s[-2], ends_s[-2] - ends_s[-3]))
        # The meeting after them is a step too.
        most = min(MAX_QUIET_STEPS, int(MAX_QUIET_S / max(step_s, 1e-6)) - 1)
        coming = self._counters.step + 1
        # A failure may have come in any quiet step after the journal's last. If it recurs, the
        # launcher must learn its exact step.
        if self._has_restarted and coming <= self._lost_step + 2 * most:
            return 0
        if self.schedule.due_after(coming + 2):
            return 0
        # A milestone's step is a meeting, and so is the one that plans a checkpoint by steps. With
        # a milestone every 100 steps and `coming` at 96, only steps 97 to 99 may be quiet.
        for every, ahead in ((config.milestone_every, 0), (self.schedule.interval.steps, 1)):
            if every is not None:
                most = min(most, -(coming + 1 + ahead) % every)
        return max(0, most)

    def stepped(self, *ends_s: float) -> None:
        """Record applied steps, given when each has ended."""
        self.timings.ends_s.extend(ends_s)
        self.schedule.step_done()

    def time_until_slow_s(self) -> float:
        """Return how much longer the newest write may take before the storage counts as slow."""
        if self.write_s > SLOW_WRITE_S:
            return 0.0
        return max(0.0, self.schedule.saved_s + SLOW_WRITE_S - COST_CLOCK.monotonic())

    def _is_slow(self, *, is_writing: bool) -> bool:
        """Return True if the default interval applies and the storage is slow, judging also by the
        write in progress.
        """
        writing_s = COST_CLOCK.monotonic() - self.schedule.saved_s if is_writing else 0.0
        return self._settings.config.is_paced and max(self.write_s, writing_s) > SLOW_WRITE_S

    def _must_wait(self, *, is_writing: bool) -> bool:
        """Return True to put off a periodic checkpoint until the one before is written, so that
        none waits in a queue.
        """
        # The agent's report of that write may have been lost, so do not wait for ever.
        is_overdue = COST_CLOCK.monotonic() - self.schedule.saved_s > PERSIST_TIMEOUT_S
        return self._is_pacing and is_writing and not is_overdue

    def pace(self, generation: int) -> None:
        """Estimate `write_s` from the newest write, and fit the default interval to it."""
        committed = self._connections.link.committed
        if committed is not None and committed is not self._measured:
            self._measured = committed
            self.write_s = committed.seconds * (self._growth if committed.step == 0 else 1.0)
        if (
            not self._is_pacing
            or self.steering is not None
            or self.typical_commit in (None, self._paced)
        ):
            return
        if (seen := self.timings.observed(self._counters.step, generation, min_stalls=0)) is None:
            return
        self._paced = committed
        shortest_s = self._first_interval.seconds or 0.0
        current_s = self.schedule.interval.seconds or 0.0
        interval_s = paced_interval_s(shortest_s, replace(seen, write_s=self.write_s))
        if interval_s <= current_s:  # a write that is only a little quicker changes nothing
            slower = replace(seen, write_s=HYSTERESIS * self.write_s)
            interval_s = min(current_s, paced_interval_s(shortest_s, slower))
        if interval_s == current_s:
            return
        self.schedule.interval = Interval(seconds=interval_s)
        reason = f"the storage takes about {duration(self.write_s)} for a checkpoint"
        change = Retuned(
            interval_s=interval_s,
            previous_s=current_s,
            forecast_loss=forecast_loss(interval_s, seen),
            reason=reason,
        )
        self._journal(RETUNED.record(self._counters.step, asdict(change)))
        logger.info(
            f"Writing {self.schedule.interval} from now on, because {reason}. If "
            f"the job loses its memory snapshots, up to {duration(interval_s + self.write_s)} of "
            "work is at risk."
        )

    def saved(self, stall_s: float, generation: int) -> None:
        """Record the snapshot of a checkpoint, and choose the interval anew."""
        step, committed = self._counters.step, self._connections.link.committed
        self.timings.stalls_s.append(stall_s)
        self.timings.writes_s.append(committed.seconds if committed else 0)
        seen = self.timings.observed(step, generation) if self._is_tuning else None
        if seen is not None and (change := retune(self.schedule.interval.seconds or 1.0, seen)):
            self.schedule.interval = Interval(seconds=change.interval_s)
            self._journal(RETUNED.record(step, asdict(change)))
            logger.info(
                f"a checkpoint every {duration(change.interval_s)} from step {step}: "
                f"{change.reason}"
            )

    def _steer(self) -> bool:
        """Apply and journal a finished decision, if there is one.

        Returns True if it asks for a snapshot.
        """
        if self.steering is None or (taken := self.steering.take()) is None:
            return False
        decision, is_new = taken
        given = self._first_interval
        before = self.schedule.interval
        longest = Interval(seconds=MAX_INTERVAL_S) if isinstance(given, AutoInterval) else given
        self.schedule.interval = (
            longest if decision.interval_s is None else Interval(seconds=decision.interval_s)
        )
        if is_new:
            self._journal(STEERED.record(self._counters.step, asdict(decision)))
            if self.schedule.interval != before or decision.snapshot or decision.distrusted:
                logger.info(f"steering at step {self._counters.step}: {decision.reason}")
        return is_new and decision.snapshot

    def close(self) -> None:
        """Stop steering."""
        if self.steering is not None:
            self.steering.close()
