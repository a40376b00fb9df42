"""Decide at each step boundary whether to take a snapshot, and serve the script's requests to save.

All ranks must choose the same boundaries. Each therefore sends `flags` with its step, and
`boundary` decides from those of all ranks. `saver` takes the snapshots, `step_journal` journals the
steps, and `ending` has the end of the run.
"""

from __future__ import annotations

import contextlib
import warnings
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from unbroken.core.errors import SaveFailed, SaveWarning, StepLost, UnbrokenError
from unbroken.core.limits import DRAIN_TIMEOUT_S, LEAVE_WAIT_S, SLOT_WAIT_S
from unbroken.core.os import boot_id
from unbroken.core.ports import position
from unbroken.core.records import EventRecord
from unbroken.snapshot.capture.copying import Replicas
from unbroken.training.collectives.exchange import ExchangeFailed
from unbroken.training.collectives.flags import Flags
from unbroken.training.collectives.together import as_step_lost, together
from unbroken.training.progress import Applied, Counters
from unbroken.training.session.context import RunContext
from unbroken.training.session.ending import Ending
from unbroken.training.session.generation import Generation, Handover, Owed
from unbroken.training.session.saver import Saver
from unbroken.training.session.step_journal import StepJournal
from unbroken.training.snapshots.checkpoint_schedule import LongEvaluations
from unbroken.training.snapshots.memory_plan import MemoryPlan


class SaveRequest(NamedTuple):
    """The arguments of a `Checkpointer.save` that waits for the next boundary."""

    milestone: bool
    wait: bool
    explicit: bool


_AFTER_OWN_SAVE = SaveRequest(milestone=False, wait=False, explicit=False)
"""What an integration asks for when its trainer has saved a checkpoint of its own."""


class Checkpointer:
    """Saves one session's state. All ranks make the same calls at the same boundaries.

    `flags` and `stepped` cost about 50 us of host time per step. `boundary` polls the socket, and
    on snapshot steps traverses and copies the state once. `reattach` opens a generation with
    another agent, and keeps the live state.

    Attributes:
        memory: The snapshots that are not persisted.
    """

    def __init__(
        self, context: RunContext, generation: Generation, reattach: Callable[[], Generation]
    ) -> None:
        self._context = context
        self._counters = generation.counters
        self._clock = context.clock
        self._is_first_rank = context.exchange.rank == 0

        saver = self._saver = Saver(context, generation, reattach)
        self._steps = StepJournal(context, generation, saver)
        self._ending = Ending(context, self._counters, saver, self._steps)
        self._schedule = saver.schedule
        self._snapshots = saver.snapshots
        self._tuner = saver.tuner
        self.memory = saver.memory
        self.reporter = saver.reporter
        self.integrity = saver.integrity
        self.protection = saver.protection

        self.evaluations = LongEvaluations()
        self.trainer_saves: deque[int] = deque(maxlen=16)
        """The last steps after which the trainer has saved a checkpoint of its own."""
        self._milestone_step = -1
        self._repeated_step = generation.plan.step if generation.plan.early else -1
        self._wanted: SaveRequest | None = None

    @property
    def generation(self) -> int:
        """The generation in progress."""
        return self._saver.plan.generation

    @property
    def counters(self) -> Counters:
        """The progress of the loop."""
        return self._counters

    @property
    def replicas(self) -> Replicas:
        """The ranks of this node that share the staging with this one."""
        return self._snapshots.replicas

    @property
    def num_unsaved(self) -> int:
        """Steps applied since the newest snapshot."""
        return self._saver.num_unsaved

    def reserve(self, gradient_bytes: int) -> MemoryPlan:
        """See `Saver.reserve`."""
        return self._saver.reserve(gradient_bytes)

    def start(self) -> None:
        """See `StepJournal.start`."""
        self._steps.start()

    # Each step: flags, stepped, boundary

    def flags(self, stop: bool) -> Flags:
        """Return the flags to send with the next step.

        Rank 0 schedules snapshots one step ahead, to avoid an extra collective.
        """
        context = self._context
        link = context.link
        context.saving.call(self.memory.collect)
        is_due, is_slow = self._plan_ahead()

        # The terms take a pass over the fingerprints if these are new, which is part of the last
        # snapshot's cost.
        began_s = self._clock.monotonic()
        snapshot_sum, replica_sum = self.integrity.terms(self._snapshots.fingerprints)
        hidden = self._snapshots.take_hidden_cost()
        self.memory.schedule.add_hidden(
            hidden.delay_s + self._clock.monotonic() - began_s, hidden.cpu_s
        )

        steering = self._tuner.steering
        return Flags(
            stop=stop,
            snapshot_next=self._is_first_rank and is_due,
            agent_lost=link.lost is not None,
            poisoned=link.poisoned_step,
            snapshot_sum=snapshot_sum,
            replica_sum=replica_sum,
            verify_ppm=steering.verify_ppm if steering else 0,
            distrusted=steering.distrusted if steering else 0,
            memory_deferred=context.saving.is_off or not self.memory.is_ready(),
            memory_missing=self.memory.is_missing,
            early_deferred=context.saving.is_off or not self.memory.is_ready_early(),
            storage_slow=self._is_first_rank and is_slow,
        )

    def _plan_ahead(self) -> tuple[bool, bool]:
        """Return whether a snapshot will be due at the boundary after the coming one, and whether
        storage is slow.
        """
        boundary = self._counters.step + 2
        link = self._context.link

        # A write that has just ended may lengthen the interval. The agent reports it before it
        # releases the slot, so poll second.
        is_writing = self._snapshots.is_writing()
        if (
            self._is_first_rank
            and self._context.config.is_paced
            and self._schedule.due_after(boundary)
        ):
            link.poll()
            self._pace()

        is_slow = self._tuner.is_slow(is_writing=is_writing)
        is_due = self._schedule.due_after(boundary)
        if not is_due and not is_slow:
            is_due = self.evaluations.expected_after(boundary)
        if is_due and self._tuner.must_wait(is_writing=is_writing):
            is_due = False

        # Both calls consume a request, so neither may be skipped.
        is_requested = link.take_snapshot_request()
        is_steered = self._tuner.steer()
        is_due = is_due or is_requested or is_steered

        if self._schedule.is_behind:
            is_due = self._schedule.catch_up(is_due, self._snapshots.has_room())
        return is_due, is_slow

    def stepped(self, attempt: int, applied: Applied, now_s: float) -> None:
        """See `StepJournal.stepped`."""
        self._steps.stepped(attempt, applied, now_s)

    def before_evaluation(self, rank_flags: list[Flags]) -> None:
        """Take an early snapshot if all ranks can afford one. Uses no collective."""
        if not any(flags.early_deferred or flags.agent_lost for flags in rank_flags):
            self._saver.snapshot_in_memory(early=True)

    def boundary(self, rank_flags: list[Flags], *, last: bool, put_off: bool = False) -> bool:
        """Take a snapshot if one is due.

        Call on all ranks. Returns True if any rank requested a stop.

        Args:
            rank_flags: The ranks' flags for the step just applied.
            last: No step follows.
            put_off: Postpone a periodic snapshot to the next boundary.

        Raises:
            Refused: As `stepped` does.
            StepLost: A rank was lost, and this step had to be saved.
        """
        step = self._counters.step

        # The trainer has just used the slow storage, and has a checkpoint of this step.
        if self._wanted == _AFTER_OWN_SAVE and any(flags.storage_slow for flags in rank_flags):
            self._wanted = None

        # Note both now, because `_boundary` consumes the request and may then fail.
        is_needed = last or self.must_wait or any(flags.stop for flags in rank_flags)
        wants_milestone = self._wanted is not None and self._wanted.milestone
        if self._context.config.is_milestone(step) or wants_milestone:
            self._milestone_step = step

        try:
            return self._boundary(rank_flags, last=last, put_off=put_off)
        except ExchangeFailed as error:
            if not self._context.policy.continues:
                raise
            self._context.exchange.abandon()  # the next step fails, and the survivors regroup
            if is_needed:
                raise StepLost(f"step {step} could not be saved: {error}") from error
            self._schedule.due = True
            return False

    def _boundary(self, rank_flags: list[Flags], *, last: bool, put_off: bool) -> bool:
        saver = self._saver
        step = self._counters.step
        if saver.replay is not None:
            saver.replay.boundary(self._counters)
            put_off = put_off or saver.is_passed_by_replay
        self._hear_agent()

        stop = any(flags.stop for flags in rank_flags)
        is_agent_lost = any(flags.agent_lost for flags in rank_flags)
        is_first = step == 0
        is_final = stop or last
        milestone = self._context.config.is_milestone(step)
        is_urgent = is_final or milestone or self._wanted is not None
        is_memory_due = self.memory.is_due(rank_flags)
        self._schedule.due |= self.integrity.take_snapshot_request()

        # The ranks meet at this boundary anyway, so compare the replicas before their state is
        # saved.
        if is_final or self.must_wait:
            with contextlib.suppress(ExchangeFailed):
                self.integrity.compare_at_boundary()

        # A lost agent is replaced only when there is something for it to persist.
        if is_agent_lost and (is_urgent or self._schedule.due):
            saver.reattach()

        if self._wanted is not None:
            self.save_wanted(milestone=milestone)
        elif is_urgent:
            saver.snapshot(milestone=milestone, wait_s=DRAIN_TIMEOUT_S)
        elif is_first or (self._schedule.due and not put_off):
            wait_s = SLOT_WAIT_S if self._schedule.is_behind else LEAVE_WAIT_S
            saver.snapshot(milestone=False, wait_s=wait_s, overlap=not is_first)
        elif is_memory_due and not put_off and not is_agent_lost:
            saver.snapshot_in_memory()

        if is_final and not is_agent_lost:
            self._ending.replace_lost_agent(milestone, wait=not stop, may_defer=True)

        # No flags have travelled before the first step of a process, so the schedule keeps its own
        # first decision.
        if not is_first and step != self._repeated_step:
            is_postponed = self._schedule.due and put_off
            self._schedule.due = rank_flags[0].snapshot_next or is_postponed

        self._ending.was_asked = stop
        self.protection.review(step, last=last)
        self.protection.stop_if_asked()
        return stop

    def _hear_agent(self) -> None:
        """Take in what has become of the earlier snapshots."""
        self._context.link.poll()
        self._saver.settle(wait=False)
        self._context.saving.call(self._snapshots.give_back_memory)
        self._context.recording.call(self._report)
        self._pace()

    def _report(self) -> None:
        self.reporter.send(self._saver.journal, self._counters.step, wait=False)
        self.reporter.committed(self._context.link.committed)
        if self._is_first_rank:
            self._saver.grace.review(self._context.link.committed, self._tuner.timings)

    def _pace(self) -> None:
        self._tuner.pace(self._saver.grace.growth, self.generation)

    def pass_over(self, rank_flags: list[Flags]) -> None:
        """Leave out a boundary at which the ranks could not meet.

        A snapshot that was due is taken at the next one.
        """
        self._schedule.due |= rank_flags[0].snapshot_next

    # Saves on request

    @property
    def wanted(self) -> SaveRequest | None:
        """The save that was requested for the next boundary."""
        return self._wanted

    @property
    def must_wait(self) -> bool:
        """True if the next boundary waits until its snapshot is durable."""
        return self._wanted is not None and self._wanted.wait

    def want(self, milestone: bool, wait: bool, *, explicit: bool = True) -> None:
        """Request a save at the next boundary. See `save` for the arguments."""
        if not explicit:
            self.trainer_saves.append(self._counters.step)
        before = self._wanted or SaveRequest(False, False, False)
        self._wanted = SaveRequest(
            milestone or before.milestone, wait or before.wait, explicit or before.explicit
        )

    def save_wanted(self, *, milestone: bool = False) -> None:
        """Serve the request of `want`, if there is one."""
        wanted = self._wanted
        self._wanted = None
        if wanted is not None:
            self.save(wanted.milestone or milestone, wanted.wait, explicit=wanted.explicit)

    def save_wanted_late(self) -> None:
        """Serve a request that came after the step's boundary, when the state may have changed
        since.
        """
        wanted = self._wanted
        if wanted is None or self.num_unsaved:
            self.save_wanted()
            return

        # A step has only one state root, so it cannot be saved again as a milestone. The next step
        # becomes one instead.
        if not wanted.milestone:
            self._wanted = None
        self.save(False, wanted.wait)

    def save(self, milestone: bool, wait: bool, *, explicit: bool = True) -> None:
        """Save now; with `wait`, return when it is durable or raise SaveFailed.

        All ranks call it, and an agent that dies meanwhile is replaced, once. Cost of that with
        `wait`: two small gathers. An `explicit` save is the script's own, and raises TypeError for
        a value that cannot be stored.
        """
        if self._saver.is_passed_by_replay:
            return

        # A rank whose save has failed still takes part in the vote on the agent, or the others
        # would wait for it.
        failure: SaveFailed | None = None
        try:
            self._save_once(milestone, wait, explicit)
        except SaveFailed as error:
            failure = error

        if wait and self._saver.replaces_agent():
            self._save_once(milestone, wait, explicit)
        elif failure is not None:
            raise failure

    def _save_once(self, milestone: bool, wait: bool, explicit: bool) -> None:
        is_taken = self._saver.snapshot(
            milestone=milestone, wait_s=DRAIN_TIMEOUT_S, explicit=explicit
        )
        if not wait:
            return
        # On all ranks, also those that have no snapshot.
        is_incomplete = self._saver.drops_incomplete_snapshot()
        if is_incomplete or not is_taken:
            raise SaveFailed(
                f"no snapshot of step {self._counters.step} could be taken, see the warning; "
                "older checkpoints are untouched"
            )
        self._saver.wait_for_pending(DRAIN_TIMEOUT_S)

    # Metrics and events

    def log(self, metrics: Mapping[str, Any]) -> None:
        """Log metrics for the step just completed.

        Raises RuntimeError if that step has already been saved.
        """
        if self._saver.has_saved_step:
            raise RuntimeError(
                f"step {self._counters.step} has been saved already: call run.log() before "
                "run.save()"
            )
        self._context.recording.call(lambda: self.reporter.add(self._counters.step, metrics))

    def journal_metrics(self) -> None:
        """See `Saver.journal_metrics`."""
        self._saver.journal_metrics()

    def note(self, event: EventRecord, *, is_last: bool = False) -> None:
        """Journal an event.

        With `is_last`, all ranks exit at this boundary after making its snapshot durable.
        """
        self._saver.journal.event(event)
        if not is_last:
            return
        milestone = self._context.config.is_milestone(event.step)
        if self._ending.replace_lost_agent(milestone, wait=True):
            self._saver.journal.event(event)  # repeat it in the new agent's journal

    def record(self, event: EventRecord) -> None:
        """Journal an event with its step, even while detached."""
        self._saver.journal.record(event)

    # From one checkpointer to the next

    def owed(self) -> Owed:
        """Return the snapshots that this rank does not know to be complete."""
        saver = self._saver
        step = self._counters.step
        link = self._context.link
        link.poll()
        is_open = (
            saver.has_saved_step
            and saver.pending is not None
            and not link.has_committed(step, milestone=False)
        )
        is_periodic = self._schedule.due or self._schedule.is_overdue or is_open
        is_milestone = self._milestone_step == step and not link.has_committed(step, milestone=True)
        return Owed(is_periodic, is_milestone)

    def handover(self) -> Handover:
        """Return what the next checkpointer needs, on this rank or on one that receives
        its state.
        """
        saver = self._saver
        saver.journal_metrics()
        return Handover(
            saver.journal.backlog,
            saver.saved_step,
            self._schedule.saved_s,
            self._clock.monotonic(),
            boot_id(),
        )

    def take_over(self, handover: Handover, owed: Owed, *, is_attached: bool) -> None:
        """Continue another checkpointer's work.

        Call on all ranks. With `is_attached`, they have just opened this one's generation.
        """
        saver = self._saver
        step = self._counters.step

        # Times from another host count from another moment.
        shift_s = 0.0
        if handover.boot_id != boot_id():
            shift_s = self._clock.monotonic() - handover.now_s

        saver.journal.inherit(handover.backlog_shifted(shift_s))
        saver.journal.is_muted = True
        saver.has_slots = False
        if is_attached:
            saver.journal = saver.journal.continued(self._context.link, saver.plan)

        # A snapshot of this step belongs to the old group, so it does not count.
        saver.pending = None
        saver.saved_step = min(handover.saved_step, step - 1)
        self._schedule.saved_s = handover.saved_s + shift_s
        self._schedule.due |= owed.periodic
        position[:] = [step + 1, self.generation]

        # A milestone cannot wait for the next boundary. Only the new generation's plan tells
        # whether it was committed after all.
        if owed.milestone:
            self._milestone_step = step
            saver.attach_group()
            is_committed = saver.plan.milestone and saver.plan.step == step
            if not is_committed:
                saver.snapshot(milestone=True, wait_s=DRAIN_TIMEOUT_S)

    def hand_over(self) -> None:
        """Snapshot this step and wait for the agent to process all messages, so that a later `Run`
        resumes here. Best effort.
        """
        # Other ranks may be waiting for this one to be started again.
        wait_s = LEAVE_WAIT_S if self._context.exchange.world_size == 1 else SLOT_WAIT_S
        try:
            if self._saver.snapshot(milestone=False, wait_s=wait_s):
                self._context.phase()
        except (UnbrokenError, OSError) as error:
            # Training continues, because an older snapshot exists.
            warnings.warn(
                f"step {self._counters.step} was not kept: {error}", SaveWarning, stacklevel=4
            )

    def give_up_snapshots(self) -> None:
        """Stop expecting a checkpoint of this generation's snapshots, because they may
        be corrupt.
        """
        self._saver.settle(wait=True)
        self._saver.pending = None

    def leave(self) -> None:
        """Release this generation's slots and metric sinks before the process opens the
        next one.
        """
        self._tuner.close()
        self._snapshots.close()
        self.reporter.end(complete=False)

    # The end of the run

    def can_store(self) -> bool:
        """Return False if any rank's state holds a value that cannot be stored. Call on all ranks.

        The final checks read the state as a snapshot does. They are skipped then, so that the
        script still gets to save its own result.
        """

        def can_flatten() -> bool:
            try:
                self._saver.pieces()
            except TypeError:
                return False
            return True

        exchange = self._context.exchange
        with as_step_lost(f"the ranks could not synchronize after step {self._counters.step}"):
            own = together(exchange, lambda: bool(self._context.saving.call(can_flatten)))
            return all(exchange.share(own, bool))

    def close(self, timeout_s: float = DRAIN_TIMEOUT_S, *, whole: bool = True) -> None:
        """Save the state if it is consistent (`whole`), wait until it is durable, and report failed
        saves.

        A dead agent is replaced only at world size 1, because other ranks may not be closing. Also
        waits briefly for `copy_to`, except after a stop request, when time is short. On slow
        storage, a followed loop without `lose_at_most` leaves these waits to its exit.
        """
        self._ending.close(timeout_s, whole=whole)
