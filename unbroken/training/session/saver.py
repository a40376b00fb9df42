"""Take a snapshot when told to, track whether it is durable, and replace the agent when it is lost.

`Checkpointer` decides when.

Under a policy that continues, the survivors of a loss are *detached*: their generation has ended,
and they keep their journal records in memory. They open a new one when a snapshot is due or
replacements join. It starts at the newest checkpoint, and repeats the records since.
"""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from unbroken.agent.write_gate import announce_saves_to, lock_path
from unbroken.core.errors import SaveFailed, SaveWarning, UnbrokenError
from unbroken.core.events import SAVE_FAILED, SNAPSHOT_SKIPPED
from unbroken.core.garbage import without_collections
from unbroken.core.log import logger
from unbroken.core.ports import position
from unbroken.core.records import EventRecord
from unbroken.core.unprotected import STORAGE
from unbroken.state.tree import Item
from unbroken.state.walks import unchanging
from unbroken.store.tiers.choose import absolute, local_folder
from unbroken.training.collectives.exchange import ExchangeFailed
from unbroken.training.collectives.turned_off import REMEDY, has_turned_off
from unbroken.training.integrity.monitor import IntegrityMonitor
from unbroken.training.session.context import RunContext
from unbroken.training.session.generation import Generation
from unbroken.training.session.grace import GraceCheck
from unbroken.training.session.interval_tuner import IntervalTuner
from unbroken.training.session.journal_client import JournalClient
from unbroken.training.session.replay import ReplayChecker
from unbroken.training.session.reporter import Reporter
from unbroken.training.snapshots.checkpoint_schedule import CheckpointSchedule
from unbroken.training.snapshots.memory_plan import MemoryPlan, future_moments
from unbroken.training.snapshots.memory_policy import MemorySnapshots
from unbroken.training.snapshots.protection import NO_MEMORY, UNSTORABLE, Protection
from unbroken.training.snapshots.slot_planning import plan_slots
from unbroken.training.snapshots.snapshotter import Snapshots, Taken


class Pending(NamedTuple):
    """A snapshot whose checkpoint is expected."""

    step: int
    milestone: bool


class Saver:
    """One rank's snapshots, and what they report to.

    All ranks make the same calls at the same boundaries.

    `reattach` opens a generation with another agent, and keeps the live state.

    Attributes:
        plan, journal: Those of the generation in progress. A new agent replaces both, so keep no
            reference to them.
        saved_step: The step of the newest snapshot that is to be persisted, or -1.
        pending: The newest snapshot whose checkpoint is still expected.
        has_slots: False between a regrouping and the next snapshot.
        replay: Checks the steps of `unbroken materialize`.
    """

    def __init__(
        self, context: RunContext, generation: Generation, reattach: Callable[[], Generation]
    ) -> None:
        plan = generation.plan
        counters = generation.counters
        config = context.config
        self._context = context
        self._counters = counters
        self._clock = context.clock
        self._open_next = reattach
        self._rank = context.exchange.rank
        world_size = context.exchange.world_size

        self.plan = plan
        self.saved_step = -1 if plan.source == "fresh" else plan.point.last_boundary
        self.pending = (
            Pending(self.saved_step, milestone=False) if plan.source == "memory" else None
        )
        self.has_slots = True
        self.schedule = CheckpointSchedule(config.interval, self._clock, counters.step)

        self.journal = JournalClient(context.link, plan, self._rank, world_size)
        self.journal.keeps_backlog |= context.policy.continues  # any rank may become rank 0

        folder = local_folder(absolute(context.directory), plan.run_id)
        self.snapshots = Snapshots(
            context.link, self._clock, self._rank, world_size, plan.generation, directory=folder
        )
        self.snapshots.persists_all = config.keep_best is not None
        if plan.source == "memory" and not plan.state_root:
            self.snapshots.unwritten_step = self.saved_step

        self.integrity = IntegrityMonitor(context, plan, counters, self._journal_event)
        self.memory = MemorySnapshots(
            context,
            self.snapshots,
            counters,
            walk=self.pieces,
            journal=self._journal_capture,
            digest=self.integrity.prepare,
        )
        self.reporter = Reporter(context, plan, self._rank)
        self.protection = Protection(context, plan.step)
        context.saving.on_off = lambda reason: self.protection.reject(
            counters.step + 1, reason, REMEDY
        )
        self.tuner = IntervalTuner(context, plan, counters, self.schedule, self._journal_event)
        self.grace = GraceCheck()
        self.replay: ReplayChecker | None = None
        if config.replay is not None:
            self.replay = ReplayChecker(context, config.replay, plan.step, generation.differences)

    @property
    def has_saved_step(self) -> bool:
        """True if the newest snapshot is of the current step."""
        return self.saved_step == self._counters.step

    @property
    def num_unsaved(self) -> int:
        """Steps applied since the newest snapshot."""
        return self._counters.step - max(0, self.saved_step)

    @property
    def is_passed_by_replay(self) -> bool:
        """True at the steps that `unbroken materialize` only passes through."""
        return self.replay is not None and not self.replay.keeps(self._counters.step)

    @unchanging()
    def pieces(self, *, cautious: bool = False) -> list[Item]:
        """Return everything that a snapshot holds.

        Raises TypeError for a value that cannot be stored.
        """
        items = [*self._context.pieces(self._counters), *self._context.facts()]
        return self._context.differences.as_stored(items, cautious=cautious)

    def reserve(self, gradient_bytes: int) -> MemoryPlan:
        """Divide the staging among the ranks of this node, plan its memory, and get the slots.

        Call on all ranks.
        """
        context = self._context
        items = self.pieces()
        announce_saves_to(
            lock_path(context.directory, context.config.lineage, context.nodes.first_rank)
        )

        future = []
        if self._counters.step == 0:
            parts = context.state.parts
            future = future_moments(parts.optimizers.values(), parts.engines.values())
        self.grace.expect(items, future)
        slot_bytes = plan_slots(
            context, self.snapshots, items, future, rank=self._rank, gradient_bytes=gradient_bytes
        )

        self.snapshots.reserve(slot_bytes, wait=False)
        self.snapshots.pin_for(items)
        self.integrity.load()
        return self.snapshots.memory

    # Taking snapshots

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
        capture = partial(
            self._capture, milestone=milestone, wait_s=wait_s, explicit=explicit, overlap=overlap
        )
        return bool(self._context.saving.call(capture))

    def _capture(self, *, milestone: bool, wait_s: float, explicit: bool, overlap: bool) -> bool:
        if not self.has_slots:
            return False

        # A background copy of this very step may still fail, so its outcome comes first.
        self.settle(wait=True)
        if self.has_saved_step and not milestone:
            return True
        if self.is_passed_by_replay:
            return False

        # The checkpoint covers the journal up to its snapshot, and retention may need the step's
        # metrics.
        self.journal_metrics()
        began_s = self._clock.monotonic()
        try:
            pieces = self.pieces(cautious=not overlap and not self.integrity.is_compared)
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

        if self.schedule.is_overdue and self._rank == 0:
            logger.warning(
                f"storage is too slow for lose_at_most: {self.num_unsaved} steps were at risk "
                f"before step {taken.step}"
            )
        self.saved_step = taken.step
        self.pending = Pending(taken.step, milestone)
        self.schedule.saved()
        self._account(taken, began_s)
        return True

    def _report_unstorable(self, error: TypeError) -> None:
        """Something that cannot be stored has come into the state since the start."""
        step = self._counters.step
        warnings.warn(
            f"no snapshot at step {step}, training continues: {error}", SaveWarning, stacklevel=5
        )
        self.journal.event(SAVE_FAILED.record(step, {"reason": str(error)}))
        self.protection.reject(step, str(error), UNSTORABLE)

        # A new agent does not have the earlier snapshot, so the end of the run must not wait for
        # it.
        if self.saved_step < 0:
            self.pending = None

    def _report_skipped(self) -> None:
        step = self._counters.step
        self.journal.event(SNAPSHOT_SKIPPED.record(step, {}))

        # Without an agent, neither memory nor storage is to blame. Either report may be the send
        # that finds it lost.
        if self._context.link.lost is None and self.snapshots.error:
            self.protection.reject(step, self.snapshots.error, NO_MEMORY)
        if self._context.link.lost is None and not self.snapshots.has_room():
            self.schedule.missed()

    def _account(self, taken: Taken, began_s: float) -> None:
        """Journal a snapshot, and charge its stall, which includes the walk over the state."""
        stall_s = self._clock.monotonic() - began_s
        self.journal.captured(replace(taken, stall_s=stall_s))
        if taken.size_bytes:  # else a memory snapshot of this step was promoted, at no cost
            self.memory.schedule.took(taken.step, stall_s - taken.setup_s)
        self.tuner.saved(stall_s, self.plan.generation)

    @without_collections()
    def snapshot_in_memory(self, *, early: bool = False) -> None:
        """Take a snapshot that is not persisted, unless it would have to wait for a slot."""
        if self.journal.is_muted:  # the other replicas are the copies meanwhile
            return
        self.attach_group()
        self._context.saving.call(partial(self._capture_in_memory, early=early))

    def _capture_in_memory(self, *, early: bool) -> None:
        self.settle(wait=True)
        if self.has_saved_step:
            return
        began_s = self._clock.monotonic()
        self.journal_metrics()
        self.memory.take(began_s, early=early)

    # Their outcome

    def settle(self, *, wait: bool) -> None:
        """Forget the newest snapshot if its background copy has failed."""
        if self.snapshots.settle(wait=wait):
            return
        self.journal.event(SNAPSHOT_SKIPPED.record(self.saved_step, {}))
        self.saved_step = -1
        self.pending = None

    def wait_for_pending(self, wait_s: float) -> None:
        """Wait for the expected checkpoint, if there is one. Raises SaveFailed."""
        if self.pending is not None:
            self._context.link.wait_for_step(
                self.pending.step, wait_s, milestone=self.pending.milestone
            )

    def is_durable(self, wait_s: float = 0.0) -> bool:
        """Return True if the current step is on disk, waiting up to `wait_s`.

        The end of the run reports any failure.
        """
        link = self._context.link
        link.poll()
        if not self.has_saved_step:
            return False
        if self.pending is None:
            return True
        if wait_s:
            with contextlib.suppress(SaveFailed):
                self.wait_for_pending(wait_s)
        return link.has_committed(*self.pending)

    def drops_incomplete_snapshot(self) -> bool:
        """Stop expecting a checkpoint, and return True, if only some ranks have a snapshot of this
        step.

        Call on all ranks.

        The others would otherwise wait for a commit that cannot come.
        """
        try:
            answers = set(self._context.exchange.share(self.has_saved_step, bool))
        except ExchangeFailed:
            # A rank that has turned unbroken off stays connected, so no outcome would come.
            if has_turned_off(self._context.exchange):
                self.pending = None
                raise
            # A rank has exited, and the agent fails the checkpoint with that rank's error.
            return False
        if len(answers) == 1:
            return False
        self.pending = None
        return True

    # Another agent or generation

    def replaces_agent(self) -> bool:
        """Replace the agent and return True if any rank has lost it.

        Call on all ranks. An unresponsive agent is not replaced.
        """
        link = self._context.link
        has_died = link.lost is not None and not link.is_silent

        # The launcher handles a rank that has exited early. The existing snapshots are not
        # affected.
        with contextlib.suppress(ExchangeFailed):
            if any(self._context.exchange.share(has_died, bool)):
                self.reattach()
                self.saved_step = -1
                return True
        return False

    def attach_group(self) -> None:
        """After a regrouping, open a generation and get slots, unless that is done.

        Call on all ranks.
        """
        if self.journal.is_muted:
            self.reattach()

        # The journal stays muted if no agent could be started.
        if not self.has_slots and not self.journal.is_muted:
            self.reserve(0)
            self.has_slots = True

    def reattach(self) -> None:
        """Start a new agent and generation.

        If that fails, continue training without saving for now.
        """
        try:
            self.plan = self._open_next().plan
        except (UnbrokenError, OSError) as error:
            warnings.warn(
                f"no agent could be started, nothing is saved for now: {error}",
                SaveWarning,
                stacklevel=4,
            )
            self.protection.reject(
                self._counters.step, f"no agent could be started: {error}", STORAGE
            )
            return
        self.journal = self.journal.continued(self._context.link, self.plan)
        self.snapshots.move(self._context.link, self.plan.generation)
        position[1] = self.plan.generation
        self.memory.outline = None

    # The current journal

    def journal_metrics(self) -> None:
        """Journal the metrics of the step just completed, even if that must wait for the device."""
        self._context.recording.call(
            lambda: self.reporter.send(self.journal, self._counters.step, wait=True)
        )

    def _journal_event(self, event: EventRecord) -> None:
        self.journal.write(event)

    def _journal_capture(self, taken: Taken) -> None:
        self.journal.captured(taken)
