"""Carry out what `snapshots/decision.py` chooses at each boundary, and serve requests to save.

The loop's driver makes three calls for each step:

    flags       returns what this rank knows, which the step's collective combines for all ranks
    stepped     journals the step
    boundary    decides from the combined flags, then takes a snapshot if one is due

A snapshot *for storage* becomes a checkpoint. A *memory snapshot* only stays in its slot. Under the
async and shadow policies, the survivors of a failure *regroup* and get a new `Checkpointer`, which
continues the old one's work (`handover`, `take_over`).

`persistence.py` follows a snapshot until it is durable, and `ending.py` has the end of the run.
"""

from __future__ import annotations

import contextlib
import warnings
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from unbroken.agent.client import AgentClient, AgentLost
from unbroken.agent.write_gate import announce_saves_to, lock_path
from unbroken.core.errors import SaveFailed, SaveWarning, StepLost, UnbrokenError
from unbroken.core.host.os import boot_id
from unbroken.core.interpreter.garbage import without_collections
from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.core.journal.events import SAVE_FAILED, SNAPSHOT_SKIPPED
from unbroken.core.journal.records import EventRecord
from unbroken.core.journal.step_point import StepPoint
from unbroken.core.limits import LEAVE_WAIT_S, PERSIST_TIMEOUT_S, SLOT_WAIT_S
from unbroken.core.log import logger
from unbroken.core.ports import COST_CLOCK, position
from unbroken.core.protocol.messages import Plan
from unbroken.state.tree import Item
from unbroken.state.walks import unchanging
from unbroken.store.tiers.choose import absolute, local_folder
from unbroken.training.collectives.exchange import ExchangeFailed
from unbroken.training.collectives.flags import Flags
from unbroken.training.collectives.turned_off import REMEDY
from unbroken.training.integrity.monitor import IntegrityMonitor
from unbroken.training.internal_faults import is_fault_of_snapshot
from unbroken.training.progress import Applied
from unbroken.training.session.context import RunContext
from unbroken.training.session.generation import Generation, Handover, Owed
from unbroken.training.session.interval_tuner import IntervalTuner
from unbroken.training.session.persistence import Persistence
from unbroken.training.session.step_journal import StepJournal
from unbroken.training.snapshots.decision import (
    Action,
    BoundaryState,
    SaveRequest,
    Snapshot,
    decide,
    takes_early_snapshot,
)
from unbroken.training.snapshots.memory_plan import MemoryPlan, future_moments
from unbroken.training.snapshots.memory_policy import MemoryPolicy
from unbroken.training.snapshots.outline import Outline
from unbroken.training.snapshots.protection import NO_MEMORY, RETRIED, UNSTORABLE, Protection
from unbroken.training.snapshots.slot_planning import plan_slots
from unbroken.training.snapshots.slot_pool import SlotPool
from unbroken.training.snapshots.snapshotter import Snapshotter, Taken
from unbroken.training.snapshots.trailing import NO_RECORD, BoundaryRecord, Recorded

OWN_SAVE_GAP_S = 1.0
"""When the script saves its own weights, we take a checkpoint too, but no sooner than this after
the last one. A script may save a small model at every step.
"""


class Checkpointer:
    """Takes one rank's memory snapshots and checkpoints, and owns the journal and the schedules.

    `Session` makes a new one whenever the state is loaded or the ranks change. All ranks make the
    same calls at the same boundaries.

    Args:
        reattach: Opens a generation with another agent, and keeps the live state.

    Attributes:
        requested: The save that waits for the next boundary.
        trainer_saves: The last steps after which the trainer has saved a checkpoint of its own.
        has_slots: False between a regrouping and the next snapshot.
        newest_step: The last step at which the ranks have chosen to take any snapshot.
        is_stopping: A stop was requested at the last boundary, so time is short.
    """

    def __init__(
        self, context: RunContext, generation: Generation, reattach: Callable[[], Generation]
    ) -> None:
        settings = context.settings
        connections = context.connections
        plan = generation.plan
        counters = generation.counters
        self._context = context
        self._counters = counters
        self._first_step = plan.first_step
        self._is_first_rank = context.exchange.rank == 0

        self.journal = StepJournal(context, generation)
        self.snapshots = _snapshotter_for(context, plan)
        self.protection = Protection(settings, connections, plan.step)
        context.saving.on_off = lambda why: self.protection.reject(counters.step + 1, why, REMEDY)
        self.persistence = Persistence(
            connections, counters, self.snapshots, self.journal, self.protection, reattach=reattach
        )
        self.integrity = IntegrityMonitor(
            settings, connections, context.live, plan, counters, journal=self.journal.add_event
        )
        self.tuner = IntervalTuner(
            settings,
            connections,
            plan,
            counters,
            journal=self.journal.add_event,
            began_s=context.moments["process"],
        )
        self._schedule = self.tuner.schedule
        self._memory = MemoryPolicy(
            settings,
            connections,
            self.snapshots,
            counters.step,
            is_sharded=context.live.state.is_sharded,
        )
        # A bug or a lack of memory costs only one snapshot, and the next one is tried as usual.
        attempt = partial(OptionalPart, "a snapshot", is_own=is_fault_of_snapshot, stays_on=True)
        self._for_storage = attempt(on_off=self._report_error)
        self._for_memory = attempt(on_off=self._report_error_in_memory)
        self._has_reported_error = False
        self._replay = context.driver.step_checker(settings, connections, generation)

        self.requested: SaveRequest | None = None
        self.trainer_saves: deque[int] = deque(maxlen=16)
        self.has_slots = True
        self.newest_step = plan.step
        self.is_stopping = False
        self._outline: Outline | None = None
        self._outlined_generation = -1
        self._metered_commit = connections.link.committed
        self.weight_bytes = 0
        self._milestone_step = -1
        self._repeated_step = plan.step if plan.early else -1
        """The step of a restored early snapshot, whose boundary comes without a step's flags."""

    @property
    def generation(self) -> int:
        """The generation in progress."""
        return self.journal.plan.generation

    @property
    def num_unsaved(self) -> int:
        """The number of steps applied since the newest snapshot that is meant for storage."""
        return self._counters.step - max(0, self.snapshots.saved_step)

    @property
    def must_wait(self) -> bool:
        """True if the next boundary waits until its snapshot is durable."""
        return self.requested is not None and self.requested.wait

    @property
    def is_milestone(self) -> bool:
        """True if the current step is to become a milestone."""
        is_requested = self.requested is not None and self.requested.milestone
        return is_requested or self._context.config.is_milestone(self._counters.step)

    @property
    def _link(self) -> AgentClient:
        return self._context.connections.link

    @property
    def _is_passed_by_replay(self) -> bool:
        """True at the steps that `unbroken materialize` recomputes, but does not save."""
        return self._replay is not None and not self._replay.keeps(self._counters.step)

    def reserve(self, gradient_bytes: int) -> MemoryPlan:
        """Decide which rank of this node copies which pieces, plan the memory, and get slots.

        Call on all ranks.
        """
        context = self._context
        items = context.live.stored_pieces(self._counters)
        announce_saves_to(
            lock_path(
                context.settings.directory,
                context.config.lineage,
                context.connections.nodes.first_rank,
            )
        )

        self.weight_bytes = sum(item.nbytes for item in items if item.piece.kind == "parameter")
        future = []
        if self._counters.step == self._first_step:
            parts = context.live.state.parts
            future = future_moments(parts.optimizers.values(), parts.engines.values())
        self.tuner.expect(items, future)
        plan = plan_slots(
            context.settings, context.connections, items, future, gradient_bytes=gradient_bytes
        )
        self.tuner.fit(plan.memory)
        self.snapshots.reserve(plan, items)
        self.integrity.load()
        return plan.memory

    # Each step

    def flags(self, stop: bool) -> Flags:
        """Return the flags to send with the next step.

        Rank 0 schedules checkpoints one step ahead, to avoid an extra collective.
        """
        saving = self._context.saving
        self._attempt(self._for_memory, self._collect_trailed)
        # While the script saves in the background, only an older snapshot would repeat that save.
        is_held = self._context.holds_snapshots()
        outlook = self.tuner.look_ahead(self.snapshots.slots, self.generation, is_held=is_held)

        # The two sums compare the ranks' newest snapshots. After a new snapshot, computing them
        # takes a pass over its hashes, and that time counts as part of the snapshot's cost.
        began_s = COST_CLOCK.monotonic()
        snapshot_sum, replica_sum = self.integrity.checksums.update(*self.snapshots.fingerprints)
        hidden = self.snapshots.take_hidden_cost()
        terms_s = COST_CLOCK.monotonic() - began_s
        self._memory.add_hidden(hidden.delay_s + terms_s, hidden.cpu_s)

        steering = self.tuner.steering
        is_short = self._memory.schedule.are_steps_short
        may_be_quiet = self._is_first_rank and is_short and not outlook.is_checkpoint_due
        return Flags(
            stop=stop,
            snapshot_next=self._is_first_rank and outlook.is_checkpoint_due,
            agent_lost=self._link.lost is not None,
            poisoned=self._link.poisoned_step,
            snapshot_sum=snapshot_sum,
            replica_sum=replica_sum,
            verify_ppm=steering.verify_ppm if steering else 0,
            distrusted=steering.distrusted if steering else 0,
            memory_deferred=saving.is_off or not self._memory.is_ready() or is_held,
            memory_missing=self._memory.is_missing,
            early_deferred=saving.is_off or not self._memory.is_ready_early() or is_held,
            storage_slow=self._is_first_rank and outlook.is_storage_slow,
            steps_short=self._memory.are_steps_short,
            quiet_steps=self.tuner.quiet_steps() if may_be_quiet else 0,
            has_own_save=not is_held and self._has_own_save(),
            milestone=self._link.wants_milestone and not is_held,
        )

    def _has_own_save(self) -> bool:
        """Return True if the script has saved its weights, and our checkpoint should follow.

        It is held back while the agent writes another, because training would wait for a slot.
        """
        return (
            COST_CLOCK.monotonic() - self._schedule.saved_s >= OWN_SAVE_GAP_S
            and any(one.wants_checkpoint(self.weight_bytes) for one in self._context.observers)
            and not self.snapshots.slots.is_writing()
        )

    def stepped(self, attempt: int, applied: Applied, now_s: float) -> None:
        """Journal a step that all ranks applied. `attempt` counts the retries of this step.

        Raises Refused if a step of `unbroken materialize` differs from its record.
        """
        if self._replay is not None:
            self._replay.stepped(self._counters.step, applied, self._context.exchange.world_size)
        self.tuner.stepped(now_s)
        self.journal.stepped(attempt, applied, now_s)

    def stepped_quietly(self, steps: Sequence[Applied], ends_s: Sequence[float]) -> None:
        """Like `stepped`, for the last steps of an external loop together."""
        self.tuner.stepped(*ends_s)
        self.journal.stepped_quietly(steps, ends_s)

    def log(self, metrics: Mapping[str, Any]) -> None:
        """Log metrics for the step just completed.

        Raises RuntimeError if that step has already been saved.
        """
        if self.persistence.has_saved_step:
            raise RuntimeError(
                f"step {self._counters.step} has been saved already: call run.log() before "
                "run.save()"
            )
        self.journal.log(metrics)

    def needs_record(self, flags: Flags) -> bool:
        """Return True if the coming boundary needs a step record for a trailing snapshot."""
        return self._memory.needs_record(flags)

    def before_evaluation(self, flags: Flags, record: BoundaryRecord) -> None:
        """Take an early snapshot if all ranks can afford one. Uses no collective."""
        self._take_in(flags, record)
        if takes_early_snapshot(flags):
            self._snapshot_in_memory(record, early=True)

    def boundary(
        self, flags: Flags, record: BoundaryRecord = NO_RECORD, *, last: bool, put_off: bool = False
    ) -> bool:
        """Take a snapshot if one is due. Returns True if any rank has requested a stop.

        See `Session.boundary` for the arguments.

        Raises:
            Refused: As `stepped` does.
            StepLost: A rank was lost, and this step had to be saved.
        """
        step = self._counters.step
        self._observe(flags, record)
        state = BoundaryState(
            step,
            is_checkpoint_due=self._schedule.due,
            snapshot_every=self._context.config.snapshot_every,
            is_milestone=self._context.config.is_milestone(step),
            is_last=last,
            is_put_off=put_off or self._is_passed_by_replay,
            has_flags=step not in (self._first_step, self._repeated_step),
            first_step=self._first_step,
        )
        action = decide(state, flags, self.requested)
        try:
            self._act(action, record)
        except ExchangeFailed as error:
            if not self._context.settings.policy.continues:
                raise
            self._context.exchange.abandon()  # the next step fails, and the survivors regroup
            if last or action.stops or action.request.wait:
                raise StepLost(f"step {step} could not be saved: {error}") from error
            self._schedule.due = True
            return False
        self.protection.review(step, last=last)
        self.protection.stop_if_asked()
        return action.stops

    def _observe(self, flags: Flags, record: BoundaryRecord) -> None:
        """Account for the step record, and for the outcomes of earlier snapshots."""
        self._take_in(flags, record)
        if self._replay is not None:
            self._replay.boundary(self._counters)
        self._link.poll()
        if (committed := self._link.committed) and committed is not self._metered_commit:
            self._metered_commit = committed
            self._memory.meter_background(committed.cpu_s)
        self.persistence.settle(wait=False)
        self._context.saving.call(self.snapshots.give_back_memory)
        self._context.recording.call(self._report)
        self.tuner.pace(self.generation)
        if flags.memory_missing:
            self.snapshots.slots.mark_incomplete(self._memory.point.step)
        self._memory.reached_boundary(self._counters.step, record, is_short=flags.steps_short)
        if self.integrity.take_snapshot_request():
            self._schedule.due = True

    def _act(self, action: Action, record: BoundaryRecord) -> None:
        step = self._counters.step
        if action.request.milestone:  # it is owed even if a rank is lost below
            self._milestone_step = step
            self._link.wants_milestone = False
        if action.compares_replicas:
            with contextlib.suppress(ExchangeFailed):
                self.integrity.compare_at_boundary()
        if action.replaces_agent:
            self.persistence.reattach()

        self.requested = None
        if action.snapshot is not Snapshot.NONE:
            self.newest_step = step
        match action.snapshot:
            case Snapshot.REQUIRED:
                self.save(action.request)
            case Snapshot.PERIODIC:
                # Once the storage has fallen behind, training waits only briefly for a slot.
                wait_s = SLOT_WAIT_S if self._schedule.is_behind else LEAVE_WAIT_S
                self.snapshot(milestone=False, wait_s=wait_s, overlap=step > self._first_step)
            case Snapshot.MEMORY:
                self._snapshot_in_memory(record)

        if action.checks_agent:
            if not action.stops:  # a stop is journalled before that wait
                self.persistence.drops_incomplete_snapshot()
                self.persistence.await_outcome(self.patience_s(PERSIST_TIMEOUT_S))
            self._saves_with_new_agent()
        elif self._context.config.is_milestone(step) and not action.replaces_agent:
            self._saves_with_new_agent()  # the next flags would report a dead agent too late
        self._schedule.due = action.is_next_due
        self.is_stopping = action.stops

    def pass_over(self, flags: Flags) -> None:
        """Leave out a boundary at which the ranks could not meet.

        A snapshot that was due is taken at the next one.
        """
        self._schedule.due = self._schedule.due or flags.snapshot_next

    def _take_in(self, flags: Flags, record: BoundaryRecord) -> None:
        """Adopt a step record's outline, which lists the state's pieces, and charge its cost."""
        self.snapshots.frozen_checks.conclude(is_missing=flags.memory_missing)
        if record.outline is not None:
            self._outline = record.outline
            self._outlined_generation = self.generation
        self._memory.schedule.charge(record.cost_s)

    def _report(self) -> None:
        self.journal.report()
        if self._is_first_rank:
            self.tuner.grace.review(self.tuner.typical_commit, self.tuner.timings)

    # Saves on request

    def request(self, request: SaveRequest) -> None:
        """Save at the next boundary."""
        if not request.explicit:
            self.trainer_saves.append(self._counters.step)
        self.requested = request.merged(self.requested)

    def save_requested_late(self) -> None:
        """Serve a request that came after the step's boundary. The state may have changed since."""
        request = self.requested
        if request is None:
            return
        # A step has only one state root, so it cannot be saved again as a milestone. The next step
        # becomes one instead.
        if self.num_unsaved or not request.milestone:
            self.requested = None
        self.save(request if self.num_unsaved else SaveRequest(wait=request.wait))

    def save(self, request: SaveRequest) -> None:
        """Save now. With `wait`, an agent that dies meanwhile is replaced once."""
        if self._is_passed_by_replay:
            return

        # A rank whose save has failed still takes part in the vote on the agent, or the others
        # would wait for it.
        failure: SaveFailed | None = None
        try:
            self._save_once(request)
        except SaveFailed as error:
            failure = error

        if request.wait and self.persistence.replaces_agent():
            self._save_once(request)
        elif failure is not None:
            raise failure

    def _save_once(self, request: SaveRequest) -> None:
        is_taken = self.snapshot(
            milestone=request.milestone, wait_s=PERSIST_TIMEOUT_S, explicit=request.explicit
        )
        is_missed = request.milestone and not is_taken and self._link.lost is None
        if is_missed and not self.snapshots.slots.has_room():
            raise SaveFailed(
                f"the milestone of step {self._counters.step} cannot be taken, because earlier "
                f"snapshots are still not stored after {PERSIST_TIMEOUT_S:.0f} s. Repair the "
                "storage, and run the same command again"
            )
        if not request.wait:
            return
        # On all ranks, also those that have no snapshot.
        is_incomplete = self.persistence.drops_incomplete_snapshot()
        if is_incomplete or not is_taken:
            raise SaveFailed(
                f"no snapshot of step {self._counters.step} could be taken, see the warning; "
                "older checkpoints are untouched"
            )
        self.persistence.wait_for_pending(PERSIST_TIMEOUT_S)

    # Snapshots for storage

    @without_collections()
    def snapshot(
        self, *, milestone: bool, wait_s: float, explicit: bool = False, overlap: bool = False
    ) -> bool:
        """Take a snapshot that is to be persisted.

        Returns True if this step is now in memory or durable.

        Args:
            milestone: Retention never removes its checkpoint.
            wait_s: How long to wait for a free slot.
            explicit: The script has asked for it, and gets the TypeError for a value that cannot be
                stored.
            overlap: The copy may continue in the background.
        """
        # Attaching needs all ranks, so it stays outside the part that one rank may turn off.
        self.attach_group()
        for observer in self._context.observers:
            observer.checkpointing()
        capture = partial(
            self._capture, milestone=milestone, wait_s=wait_s, explicit=explicit, overlap=overlap
        )
        return self._attempt(self._for_storage, capture)

    def can_store(self) -> bool:
        """Return False if this rank's state cannot be read as a snapshot reads it."""

        def can_flatten() -> bool:
            try:
                self._context.live.stored_pieces(self._counters)
            except TypeError:
                return False
            return True

        return self._attempt(self._for_storage, can_flatten)

    def _attempt(self, part: OptionalPart, action: Callable[[], object]) -> bool:
        """Return True if `action` has succeeded. An error of ours is reported through `part`."""
        return not self._context.saving.is_off and bool(part.call(action))

    def _capture(self, *, milestone: bool, wait_s: float, explicit: bool, overlap: bool) -> bool:
        if not self.has_slots:
            return False

        # A background copy of this very step may still fail, so its outcome comes first.
        self.persistence.settle(wait=True)
        if self.persistence.has_saved_step and not milestone:
            return True
        if self._is_passed_by_replay:
            return False

        # The checkpoint covers the journal up to its snapshot, and retention may need the step's
        # metrics.
        self.journal.flush_metrics()
        began_s = COST_CLOCK.monotonic()
        num_unsaved = self.num_unsaved
        # A cautious snapshot also saves per rank the pieces that may have begun to differ. It is
        # not needed if the ranks have compared their state since this step.
        is_cautious = not overlap and not self.integrity.knows_differences
        # Walking the state would take as long as several short steps, so the outline lists it.
        follows_plan = overlap and self._memory.are_steps_short
        try:
            planned = self._outlined_pieces() if follows_plan else []
            pieces = planned or self._context.live.stored_pieces(
                self._counters, cautious=is_cautious
            )
        except TypeError as error:
            if explicit:
                raise
            self._report_unstorable(error)
            return False

        taken = self.snapshots.take(
            pieces, self._counters.step, milestone=milestone, wait_s=wait_s, overlap=overlap
        )
        if taken is None:
            self._report_skipped()
            return False

        if self._schedule.is_overdue and self._is_first_rank:
            logger.warning(
                f"storage is too slow for lose_at_most: {num_unsaved} steps were at risk "
                f"before step {taken.step}"
            )
        self._schedule.saved()
        self._has_reported_error = False
        self._account(taken, began_s)
        return True

    def _report_unstorable(self, error: TypeError) -> None:
        """Something that cannot be stored has come into the state since the start."""
        step = self._counters.step
        warnings.warn(
            f"no snapshot at step {step}, training continues: {error}", SaveWarning, stacklevel=5
        )
        self._reject(str(error), UNSTORABLE)

    def _report_error(self, reason: str) -> None:
        self._schedule.failed()
        if not self._has_reported_error:
            self._has_reported_error = True
            self._reject(reason, RETRIED)

    def _reject(self, reason: str, remedy: str) -> None:
        """Journal a failed save, and report that the run is not protected (I21)."""
        step = self._counters.step
        self.journal.add_event(SAVE_FAILED.record(step, {"reason": reason}))
        self.protection.reject(step, reason, remedy)

        # A new agent does not have the earlier snapshot, so the end of the run must not wait for
        # it.
        if self.snapshots.saved_step < 0:
            self.snapshots.stop_expecting()

    def _report_skipped(self) -> None:
        step = self._counters.step
        self.journal.add_event(SNAPSHOT_SKIPPED.record(step, {}))

        # Without an agent, neither memory nor storage is to blame. Either report may be the send
        # that finds it lost.
        if self._link.lost is None and self.snapshots.error:
            self.protection.reject(step, self.snapshots.error, NO_MEMORY)
        if self._link.lost is None and not self.snapshots.slots.has_room():
            self._schedule.missed()

    def _account(self, taken: Taken, began_s: float) -> None:
        """Journal a snapshot, and charge its stall, which includes the walk over the state."""
        stall_s = COST_CLOCK.monotonic() - began_s
        self.journal.add_event(replace(taken, stall_s=stall_s).event())
        if taken.size_bytes:  # else a memory snapshot of this step was promoted, at no cost
            self._memory.schedule.took(taken.step, stall_s - taken.setup_s)
        self.tuner.saved(stall_s, self.generation)

    # Snapshots that stay in memory

    @without_collections()
    def _snapshot_in_memory(self, record: BoundaryRecord, *, early: bool = False) -> None:
        if self.journal.is_detached:  # the other replicas are the copies meanwhile
            return
        self.attach_group()
        point = StepPoint.of(self._counters.step, early=early)
        self._attempt(self._for_memory, partial(self._capture_in_memory, point, record.recorded))

    def _report_error_in_memory(self, reason: str) -> None:
        """The run is still protected, unless the next checkpoint meets the same error."""
        self._memory.missed(reason)
        warnings.warn(f"training continues, but {reason}", SaveWarning, stacklevel=2)

    def _capture_in_memory(self, point: StepPoint, recorded: Recorded | None) -> None:
        self.persistence.settle(wait=True)
        if self.persistence.has_saved_step or point == self._memory.point:
            return
        began_s = COST_CLOCK.monotonic()
        self.journal.flush_metrics()
        self._collect_trailed()
        self._memory.begin(point)
        # A save may have begun since the flags went out. Without our part, no restart resumes here.
        if not self.snapshots.has_spare_slot() or self._context.holds_snapshots():
            return
        if recorded is not None and self._memory.prefers_trailing():
            self._trail(point, recorded, began_s)
        else:
            self._copy_now(point, began_s)

    def _trail(self, point: StepPoint, recorded: Recorded, began_s: float) -> None:
        """Begin a trailing snapshot: the step record, and large tensors that a thread copies."""
        digest = self.integrity.checksums.prepare
        is_polite = self._memory.cores.exist()
        try:
            if self.snapshots.trail(recorded, digest, is_polite=is_polite, early=point.early):
                self._memory.began_trailing(COST_CLOCK.monotonic() - began_s)
        except AgentLost:  # the next step reports it
            pass
        except (UnbrokenError, torch.OutOfMemoryError) as error:
            self._memory.could_not_trail(error)

    def _collect_trailed(self) -> None:
        trailing = self.snapshots.take_trailed()
        if trailing is not None and (taken := self._memory.trailed(trailing)):
            self.journal.add_event(taken.event())

    def _copy_now(self, point: StepPoint, began_s: float) -> None:
        try:
            pieces = self._outlined_pieces() or self._context.live.stored_pieces(self._counters)
        except TypeError as error:  # the next checkpoint reports what cannot be stored
            self._memory.missed(str(error))
            return
        taken = self.snapshots.take(
            pieces,
            point.step,
            milestone=False,
            wait_s=0,
            # An evaluation may swap the weights, and a failed overlap would end all overlapping.
            overlap=not point.early,
            memory_only=True,
            early=point.early,
        )
        if taken is None:
            self._memory.missed(self.snapshots.error)
            return
        stall_s = COST_CLOCK.monotonic() - began_s
        self.journal.add_event(replace(taken, stall_s=stall_s).event())
        self._memory.took(stall_s - taken.setup_s)

    def _outlined_pieces(self) -> list[Item]:
        """Return the pieces without a traversal, or none if there is no current outline."""
        # An outline holds the metadata of its generation.
        outline = self._outline if self._outlined_generation == self.generation else None
        if outline is None or not outline.is_current(outline.optimizer_values()):
            self._outline = None
            # The next step record normally brings a new outline. Short steps have no records, so
            # make one here, but only if an earlier record has shown that this state can have one.
            if outline is None or not self._memory.are_steps_short:
                return []
            with unchanging():
                outline = self._outline = Outline(self._context.live)
            self._outlined_generation = self.generation
        return outline.snapshot(outline.moving(self._counters))

    # The last boundary

    def patience_s(self, timeout_s: float) -> float:
        """Return how long the end of the loop may still wait for the last write.

        A script with its own loop has more to do after it.
        """
        can_defer = self._context.settings.is_followed and self._context.config.is_paced
        if self.is_stopping or not can_defer:
            return timeout_s
        return min(timeout_s, self.tuner.time_until_slow_s())

    def stopped(self, event: EventRecord) -> None:
        """Journal a stop, and wait until the snapshot of its boundary is durable."""
        self.journal.add_event(event)
        self.persistence.drops_incomplete_snapshot()
        self.persistence.await_outcome(PERSIST_TIMEOUT_S)
        if self._saves_with_new_agent():
            self.journal.add_event(event)

    def _saves_with_new_agent(self) -> bool:
        """Save this step again and return True, if any rank's agent has died."""
        self._link.poll()
        if not self.persistence.replaces_agent():
            return False
        is_milestone = self._context.config.is_milestone(self._counters.step)
        self.snapshot(milestone=is_milestone, wait_s=PERSIST_TIMEOUT_S)
        return True

    # From one checkpointer to the next

    def owed(self) -> Owed:
        """Return the checkpoints that are due or uncommitted, for a new group of ranks to take."""
        step = self._counters.step
        link = self._link
        link.poll()
        is_open = (
            self.persistence.has_saved_step
            and self.snapshots.pending is not None
            and not link.has_committed(step, milestone=False)
        )
        is_periodic = self._schedule.due or self._schedule.is_overdue or is_open
        is_milestone = self._milestone_step == step and not link.has_committed(step, milestone=True)
        return Owed(is_periodic, is_milestone)

    def handover(self) -> Handover:
        """Return what the next checkpointer needs, here or on a rank that receives the state."""
        return Handover(
            self.journal.backlog(),
            self.snapshots.saved_step,
            self._schedule.saved_s,
            COST_CLOCK.monotonic(),
            boot_id(),
        )

    def take_over(self, handover: Handover, owed: Owed, *, is_attached: bool) -> None:
        """Continue another checkpointer's work.

        Call on all ranks. With `is_attached`, they have just opened this one's generation.
        """
        step = self._counters.step

        # Times from another host count from another moment.
        shift_s = 0.0
        if handover.boot_id != boot_id():
            shift_s = COST_CLOCK.monotonic() - handover.now_s

        self.journal.detach(handover.backlog_shifted(shift_s))
        self.has_slots = False
        if is_attached:
            self.journal.continue_in(self.journal.plan)

        # A snapshot of this step belongs to the old group, so it does not count.
        self.snapshots.stop_expecting()
        self.snapshots.count_as_saved(min(handover.saved_step, step - 1))
        self._schedule.take_over(handover.saved_s + shift_s, is_owed=owed.periodic)
        # Fault injection reads the step and the generation from here.
        position[:] = [step + 1, self.generation]

        # A milestone cannot wait for the next boundary. Only the new generation's plan tells
        # whether it was committed after all.
        if owed.milestone:
            self._milestone_step = step
            self.attach_group()
            is_committed = self.journal.plan.milestone and self.journal.plan.step == step
            if not is_committed:
                self.snapshot(milestone=True, wait_s=PERSIST_TIMEOUT_S)

    def attach_group(self) -> None:
        """After a regrouping, open a generation and get slots, unless that is done.

        Call on all ranks.
        """
        if self.journal.is_detached:
            self.persistence.reattach()

        # The journal stays muted if no agent could be started.
        if not self.has_slots and not self.journal.is_detached:
            self.reserve(0)
            self.has_slots = True

    def give_up_snapshots(self) -> None:
        """Stop expecting a checkpoint of this generation's snapshots, which may be corrupt."""
        self.persistence.settle(wait=True)
        self.snapshots.stop_expecting()

    def leave(self, *, is_end: bool = False) -> None:
        """Release this generation's slots, steering and metric sinks."""
        self.tuner.close()
        self.snapshots.close()
        self.journal.sinks.end(complete=is_end)


def _snapshotter_for(context: RunContext, plan: Plan) -> Snapshotter:
    """Return a snapshotter that knows whether the restored step is durable or only in memory."""
    settings = context.settings
    restored = plan.point.last_boundary
    is_unwritten = plan.source == "memory" and not plan.state_root
    slots = SlotPool(
        context.connections.link,
        settings.clock,
        context.exchange.rank,
        plan.generation,
        directory=local_folder(absolute(settings.directory), plan.run_id),
        persists_all=settings.config.keep_best is not None,
        unwritten_step=restored if is_unwritten else -1,
    )
    snapshots = Snapshotter(slots, COST_CLOCK, context.exchange.world_size)
    if plan.source == "memory":
        snapshots.expect(restored)
    elif plan.source != "fresh":
        snapshots.count_as_saved(restored)
    return snapshots
