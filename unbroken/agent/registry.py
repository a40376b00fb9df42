"""The coordinator's bookkeeping of memory snapshots: which can be restored, which is written to
storage next, and what became of each.

For example, the ranks *announce* step 100 as a checkpoint. Once every rank's snapshot is in memory,
they form a cut. `settle` then *holds* the cut, so that no rank overwrites its slots, and gives it
to the persist thread (*draining*). `drained` records the result, and tells the workers.

- A *memory-only* snapshot is not announced. It is usually written only after a failure.
- A `Stamp` names a cut. Its *fate* is "committed", "failed", "superseded" (a newer one came first)
  or "abandoned" (a rank left before it had taken its snapshot).
- A *base* is a snapshot from which a generation has resumed.
- A *peer copy* of a node's snapshots is in another node's memory, and outlives that node's loss.
- An *outage* is a failure of the storage, after which the same write may succeed.

A rank has only two or three slots, and needs one for its next snapshot. Most of the rules here
decide which cuts may occupy the others: start at `_hold` and `_next`.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from msgspec import structs

from unbroken.agent.cluster_table import ClusterTable
from unbroken.agent.folder import RunFolder
from unbroken.agent.local_rounds import LocalRounds
from unbroken.agent.node_memory import NodeMemory
from unbroken.agent.peer_messages import CopyPart
from unbroken.agent.persist import Outcome, Persister, PersistJob
from unbroken.agent.receipts import ReceiptBox
from unbroken.agent.succession import PromptSync
from unbroken.checkpoint.committer import LiveJournal
from unbroken.checkpoint.restore_plan import MemoryCut
from unbroken.core.errors import StoreError, describe
from unbroken.core.journal.events import (
    CLOSED,
    CONTINUED,
    MEMORY_ONLY,
    MILESTONE_FAILED,
    UNPROTECTED,
)
from unbroken.core.journal.records import EventRecord, Record, parse
from unbroken.core.journal.step_point import StepPoint
from unbroken.core.limits import PERSIST_TIMEOUT_S
from unbroken.core.protocol import unprotected
from unbroken.core.protocol.lag import LagTable
from unbroken.core.protocol.messages import Committed, Failed, Ready
from unbroken.core.protocol.rank_ranges import name_ranks
from unbroken.core.protocol.unprotected import Unprotected
from unbroken.health.network.routes import Routes
from unbroken.snapshot.slot_table import SnapshotId
from unbroken.store.tiers.choose import is_object

MAX_FATES = 64
SYNC_LINES = 256
"""The journal is made durable after so many lines even without a checkpoint."""

RESTART_S = 30.0
FIRST_STEP_S = 5.0
"""After a failure, the write of a memory snapshot waits until the job has restored it (at most
RESTART_S) and made a step (at most FIRST_STEP_S), so that it does not slow the restart.
"""

SYNC_INTERVAL_S = 5.0
"""In a folder, no line waits longer than this, so that readers see it.

In a bucket, each sync would add an object.
"""


FIRST_RETRY_S = 0.25
MAX_RETRY_S = 15.0
"""Bounds of the growing pause before a snapshot is written again in an outage."""


class Stamp(NamedTuple):
    """Identifies a cut, and sorts from old to new. `stamp[:2]` is its step and generation.

    One step may have an early snapshot, one at its boundary, and a third that is a milestone.
    """

    step: int
    generation: int
    milestone: bool = False
    at_boundary: bool = True


def _stamp(cut: MemoryCut) -> Stamp:
    return Stamp(cut.step, cut.generation, cut.milestone, not cut.early)


class _Retry(NamedTuple):
    """A snapshot whose write has met an outage, and when to write it again."""

    stamp: Stamp
    pause_s: float
    due_s: float


class SnapshotRegistry:
    """The slots, journals and persist queue of one run.

    The coordinator calls `settle` whenever slots, inventories or workers have changed. `tell`
    broadcasts to all workers. Only the event loop may use this object.

    Attributes:
        witnessed: This agent has planned the job's first attempt.
        is_vacating: The next start needs the slots' memory, so their snapshots are dropped once the
            newest is durable.
        in_transit: The cut that is held for its peer copies, while newer ones share the last slot.
        newest_checkpoint_step: The newest step that the workers have asked to store.
    """

    def __init__(
        self,
        folder: RunFolder,
        drained: Callable[[Outcome], None],
        tell: Callable[[Committed | Failed], None],
        wake: Callable[[], None],
    ) -> None:
        self.table = ClusterTable(NodeMemory(folder.clock, wake))
        self.receipts = ReceiptBox(wake)
        self.local = LocalRounds(self.table.inventories, folder.clock)
        self.persister = Persister(folder, drained)
        self.lags = LagTable()
        self.witnessed = False
        self.is_vacating = False
        self.in_transit: MemoryCut | None = None
        self.newest_checkpoint_step = 0
        self.has_workers: Callable[[], bool] = bool  # False until the coordinator sets it
        self._broadcast = tell
        self._folder = folder

        # The journals of the current generation, and of older ones that still have held cuts.
        self._journals: dict[int, LiveJournal] = {}
        self._current: LiveJournal | None = None
        self._prompt_sync = PromptSync()
        self._unsynced = 0  # the current journal's lines that may not be on disk
        self._sync_due_s = math.inf

        # The cuts in memory.
        self._held: dict[Stamp, MemoryCut] = {}
        self._only_for_disks: MemoryCut | None = None  # held, but never for the run folder
        self._newest: MemoryCut | None = None  # the newest usable cut, which may not be held
        self._bases: set[tuple[int, int | None]] = set()  # by step and generation
        self._stored_early: set[tuple[int, int]] = set()  # likewise
        self._inherited_after = -1  # a lost coordinator has dealt with its cuts up to this step
        self._announced: set[Stamp] = set()
        self._fates: dict[Stamp, str] = {}

        # The write in progress, and the results of earlier ones.
        self._draining: MemoryCut | None = None
        self._submitted_in = -1  # the generation in which `_draining` was submitted
        self._forgotten: MemoryCut | None = None  # still being written, although its run is gone
        self._retry: _Retry | None = None
        self._final: Stamp | None = None  # the run's last checkpoint, after `write_final_again`
        self._last_committed: int | None = None
        self._last_milestone: int | None = None
        self._unprotected: Unprotected | None = None  # a worker's report of a step it cannot save
        self._unprotected_in = -1  # the generation that reported it

        # How the current generation has ended, if it has.
        self._has_lost_rank = False
        self._has_closed = False
        self._restart_ends_s: float | None = None  # until then, a restart postpones writes

    @property
    def generation(self) -> int:
        """Number of the generation in progress, -1 before the first."""
        return self._current.generation.number if self._current is not None else -1

    @property
    def world_size(self) -> int:
        """Ranks of the generation in progress."""
        return self._current.generation.world_size if self._current is not None else 0

    @property
    def last_applied(self) -> int | None:
        """Newest step that the journal of the generation in progress says was applied."""
        return self._current.last_applied if self._current is not None else None

    @property
    def persisting(self) -> MemoryCut | None:
        """The cut that is being written."""
        return self._draining

    @property
    def _base_step(self) -> int:
        return self._current.generation.base_step if self._current is not None else 0

    @property
    def phase(self) -> str:
        """ "draining" while a snapshot is on its way to disk or waits for that, else "idle"."""
        return (
            "draining"
            if self._draining is not None or self._next() is not None or self.table.is_confirming
            else "idle"
        )

    @property
    def has_unstored(self) -> bool:
        """True if the newest snapshot is still to be written when the job ends."""
        return self._newest is not None and _stamp(self._newest) not in self._fates

    def stop(self) -> bool:
        """Sync the journals and stop the persist thread. Returns False on timeout."""
        self._prompt_sync.stop()
        if self._current is not None:
            self.persister.sync(self._current)
        stopped = self.persister.stop(0.0 if self._draining is not None else PERSIST_TIMEOUT_S)
        self.table.memory.close()
        if stopped:
            self.table.close()
        return stopped

    def cuts(self) -> list[MemoryCut]:
        """Return the cuts that a start may use, newest first. They are complete, and the journal
        has every step up to theirs.
        """
        return [cut for cut in self.table.cuts() if self._covered(cut) and not self._has_rival(cut)]

    def open(self, journal: LiveJournal, base: MemoryCut | None = None) -> None:
        """Switch to a new generation, and discard the snapshots after the step from which it
        resumes.

        `base` is the memory snapshot that it has restored, if any.
        """
        if base is not None and base.early:
            self._stored_early.add(_stamp(base)[:2])
        self.table.discard_after(journal.generation.base_step)
        if self._current is not None:
            self.persister.sync(self._current)
        self._current = journal
        self._has_lost_rank = False
        self._has_closed = False
        if self._restart_ends_s is not None:
            self._restart_ends_s = self._folder.clock.monotonic() + FIRST_STEP_S
        self._bases &= {stamp[:2] for stamp in self._held}
        self._bases.add(
            (
                journal.generation.base_step,
                journal.generation.parent if base is None else base.generation,
            )
        )
        self._journals[journal.generation.number] = journal
        if self._last_committed is not None and self._last_committed > self._base_step:
            self._last_committed = self._last_milestone = None  # given up by this start
        self._announced.clear()
        for stamp in [
            stamp
            for stamp, fate in self._fates.items()
            if fate == "failed" and stamp.step == self._base_step
        ]:
            del self._fates[stamp]  # retry persisting the snapshot that the run resumed from
        self.persister.sync(journal)
        self.settle()

    def inherit(self, journal: LiveJournal, *, after_step: int) -> None:
        """Use the snapshots of a lost coordinator's generation.

        Those up to `after_step` are committed or superseded.
        """
        self._journals[journal.generation.number] = journal
        self.table.inherited = journal.generation.number
        self._inherited_after = after_step
        self.settle()

    def forget(self) -> None:
        """Discard all snapshots and journals, because the run folder was replaced or released."""
        self.table.discard_after(-1)
        self.witnessed = False
        self.table.inherited = -1
        self._current = None
        for journal in self._journals.values():
            journal.abandon()
        self._journals = {}
        self._announced.clear()
        self._fates.clear()
        self._bases.clear()
        self._stored_early.clear()
        self._last_committed = self._last_milestone = None
        self._unprotected = None
        self._forgotten = self._draining
        self.settle()

    def drop(self, cut: MemoryCut) -> None:
        """Discard a cut that a start could not restore."""
        self.table.drop(cut)
        self.settle()

    def announce(self, ready: Ready) -> None:
        """Record that a rank's slot is READY, so that the snapshot's outcome is reported."""
        if ready.memory_only:
            return
        self.newest_checkpoint_step = ready.step
        self._announced.add(Stamp(ready.step, ready.generation, ready.milestone))
        if len(self._announced) > MAX_FATES:
            self._announced.discard(min(self._announced))

    def journal(self, records: Sequence[Record]) -> None:
        """Append to the journal of the generation in progress."""
        assert self._current is not None
        try:
            self._current.add(records)
        except StoreError as error:
            self._tell(
                Failed(
                    step=self._current.last_applied,
                    generation=self.generation,
                    text=f"journal: {describe(error)}",
                )
            )
        self._unsynced += len(records)
        has_followers = bool(self.table.inventories.by_agent)
        # If this node is lost, the other nodes' snapshots are usable only up to the journal's last
        # step on disk. So with followers, every line is synced promptly (`succession.py`).
        is_in_folder = not is_object(self._folder.directory)
        if is_in_folder and (has_followers or self._unsynced >= SYNC_LINES):
            self._current.may_have_successor |= has_followers
            self._prompt_sync.request(self._current)
            if self._prompt_sync.is_working:
                self._unsynced = 0
        events = {record.name for record in records if isinstance(record, EventRecord)}
        self._has_closed |= CLOSED.name in events
        if not self._has_lost_rank and (self._has_closed or self.last_applied != self._base_step):
            self._restart_ends_s = None
        # Until a "continued" event is on disk, the steps that it takes over from the previous
        # journal would count as lost.
        is_urgent = bool(events & {CLOSED.name, CONTINUED.name})
        if self._unsynced >= SYNC_LINES or is_urgent:
            self._unsynced = 0
            self.persister.sync(self._current)

    def write_events(self, events: Iterable[EventRecord], *, at_once: bool = False) -> None:
        """Append events, if there is a journal. With `at_once`, begin to sync it now."""
        if self._current is not None:
            # A journal that takes no more lines has said so when it lost the first.
            with contextlib.suppress(StoreError):
                self._current.add(events := list(events))
                self._unsynced += len(events)
            if at_once:
                self.persister.sync(self._current)

    def note_unprotected(self, facts: Mapping[str, Any]) -> None:
        """Record a worker's report that a step cannot be saved.

        It stands until a newer checkpoint is committed.
        """
        problem, known = parse(facts, Unprotected), self._unprotected
        if (
            problem is None
            or self._current is None
            or (known is not None and known.step == problem.step)
        ):
            return  # each rank may report the same step
        since = problem.since if self._last_committed is None else self._last_committed
        if since > problem.step or self._last_committed == problem.step:
            return
        self._unprotected = structs.replace(problem, since=since)
        self._unprotected_in = self.generation
        self.write_events(
            [UNPROTECTED.record(problem.step, structs.asdict(self._unprotected))], at_once=True
        )

    def sync_if_due(self) -> None:
        """Sync the journal if a line has waited for `SYNC_INTERVAL_S`.

        Call at every turn of the event loop.
        """
        if self._current is None or not self._unsynced or is_object(self._folder.directory):
            self._sync_due_s = math.inf
            return
        now_s = self._folder.clock.monotonic()
        self._sync_due_s = min(self._sync_due_s, now_s + SYNC_INTERVAL_S)
        if now_s >= self._sync_due_s:
            self._unsynced = 0
            self._sync_due_s = math.inf
            self.persister.sync(self._current)

    def retry_if_due(self) -> None:
        """Write a snapshot again after an outage. Call at every turn of the event loop."""
        if self._retry is not None and self._draining is None and not self._is_pausing():
            self.settle()

    def write_final_again(self) -> None:
        """Retry the newest failed write, and keep retrying during an outage, because it is the
        run's last checkpoint.
        """
        failed = (stamp for stamp in self._held if self._fates.get(stamp) == "failed")
        if (stamp := max(failed, default=None)) is not None:
            self._final = stamp
            del self._fates[stamp]
            self.settle()

    def expect_restart(self) -> None:
        """Postpone the write that a failure triggers, so that the restart has the cores and the
        storage.

        Call before `settle` hears of a lost rank. Checkpoints that are due are still written.
        """
        if not self._has_lost_rank and not self._has_closed:
            self._restart_ends_s = self._folder.clock.monotonic() + RESTART_S

    def ranks_returned(self) -> None:
        """Record that the ranks that were reported as gone were only cut off, and are back."""
        self._has_lost_rank = False
        self._restart_ends_s = None

    def end_restart(self, *, only_if_late: bool = False) -> None:
        """Begin the write that `expect_restart` has postponed."""
        if self._restart_ends_s is None or (
            only_if_late and self._folder.clock.monotonic() < self._restart_ends_s
        ):
            return
        self._restart_ends_s = None
        self.settle()

    def settle(self, gone: Mapping[int, str] | None = None) -> None:
        """Choose the cuts to hold, report the snapshots that are lost, and begin the next write.

        `gone` has ranks that have left, with the reasons.
        """
        if gone:
            if (
                self._current is not None
                and not self._has_lost_rank
                and not is_object(self._folder.directory)
            ):
                self.persister.sync(self._current)  # the restart compares the steps that it repeats
            self._has_lost_rank = True
            self._tell_gone(gone)
        cuts = self.cuts()
        for stamp in map(_stamp, cuts):
            # A rescue or a peer's copy has made up for the rank that left. The job may not restart,
            # so commit it now.
            if self._fates.get(stamp) == "abandoned":
                del self._fates[stamp]
        if (
            self.is_vacating
            and cuts
            and self._draining is None
            and self._fates.get(_stamp(cuts[0])) == "committed"
        ):
            while cuts:
                self.table.drop(cuts.pop())
        self._hold(cuts)
        self._tell_overtaken()
        if self._retry is not None and self._retry.stamp not in self._held:
            self._retry = None  # a restart has gone back, or a part of the snapshot is lost
        waiting = self._next()
        if self._is_pausing() or (waiting is not None and self._yields_to_restart(_stamp(waiting))):
            return
        if self._draining is None and waiting is not None:
            if waiting.early:
                self._stored_early.add(_stamp(waiting)[:2])
            self._submitted_in = self.generation
            self._draining = waiting
            journal, parts = self._journals[waiting.generation], self.table.parts(waiting)
            self.persister.submit(
                PersistJob(
                    waiting,
                    self._folder.repository,
                    journal,
                    self.table.memory,
                    parts,
                    self.receipts,
                    is_retry=self._retry is not None and self._retry.stamp == _stamp(waiting),
                )
            )
        elif (
            self._draining is not None
            and waiting is not None
            and self._is_stale(self._draining, waiting)
        ):
            self.table.memory.gate.cancelled = SnapshotId.of(self._draining)

    def copy_orders(self, routes: Callable[[], Routes]) -> list[tuple[str, CopyPart]]:
        """Return the new orders for peer copies, each with its agent.

        `routes` name the nodes that should hold none, and those at risk.
        """
        rate = self._folder.rules.peer_bytes_per_s
        # Until all nodes hold the cut in transit, a rank may still overwrite it.
        cut = self._newest if self.in_transit is None else self._held.get(_stamp(self.in_transit))
        if cut is None or not rate:
            return []
        orders = self.table.copy_orders(cut, rate, routes)
        if not orders:
            return []
        oldest = self._oldest_needed_copy(cut.point)
        return [(agent, structs.replace(order, keeps_from=oldest)) for agent, order in orders]

    def _oldest_needed_copy(self, newest: StepPoint) -> StepPoint:
        """Return the oldest snapshot whose peer copies must stay while the newest is copied.

        That is the last one with finished copies (I15), or an older one that must still be written.
        """
        older = {stamp: cut for stamp, cut in self._held.items() if cut.point < newest}
        copied = [cut.point for cut in older.values() if not self._needs_copies(cut)]
        unwritten = [
            cut.point
            for stamp, cut in older.items()
            if stamp not in self._fates and self._must_persist(stamp)
        ]
        return min([max(copied, default=StepPoint(0)), *unwritten])

    def drained(self, outcome: Outcome) -> None:
        """Record and broadcast the outcome of a persist job."""
        step = outcome.cut.point.last_boundary
        generation = outcome.cut.generation
        milestone = outcome.cut.milestone
        # A failure is not reported if the snapshot is no longer wanted: its run is gone, a restart
        # has gone back to an earlier step, or (below) its write was cancelled.
        left_behind = outcome.cut is self._forgotten or (
            generation < self.generation and outcome.cut.step > self._base_step
        )
        # A write that spanned a restart may have failed because a node was lost. It is tried again,
        # since that node's share can be written from its peer copy.
        has_spanned_restart = (
            self._submitted_in < self.generation
            and self._is_base(_stamp(outcome.cut))
            and not outcome.is_poisoned
        )
        gate = self.table.memory.gate
        left_behind |= gate.cancelled == SnapshotId.of(outcome.cut) and not outcome.is_poisoned
        self._draining = self._forgotten = gate.cancelled = None
        if not outcome.error:
            self._set_fate(_stamp(outcome.cut), "committed")
            # A rescued step may be written before an older checkpoint that was waiting.
            self._last_committed = max(step, self._last_committed or 0)
            self._review_unprotected(step, generation)
            self._last_milestone = step if milestone else self._last_milestone
            self._tell(
                Committed(
                    step=step,
                    generation=generation,
                    milestone=milestone,
                    state_root=outcome.state_root,
                    seconds=outcome.seconds,
                    cpu_s=outcome.cpu_s,
                )
            )
        elif not left_behind and self._is_written_again(outcome):
            self._plan_retry(outcome)
        elif not left_behind and not has_spanned_restart:
            self._set_fate(_stamp(outcome.cut), "failed")
            if outcome.is_poisoned:
                self.table.drop(outcome.cut)
            self._tell(
                Failed(
                    step=step,
                    generation=generation,
                    milestone=milestone,
                    text=outcome.error,
                    poisoned=outcome.is_poisoned,
                    fenced=outcome.is_fenced,
                    diverged=outcome.is_diverged,
                    is_outage=outcome.is_outage,
                )
            )
        self.settle()

    def facts(self) -> dict[str, Any]:
        """Return the fields of a status reply."""
        return {
            "generation": self.generation if self._current is not None else None,
            "base": self._base_step if self._current is not None else None,
            "last_applied": self.last_applied,
            "last_ready": self._newest.step if self._newest is not None else None,
            "last_committed": self._last_committed,
            "last_milestone": self._last_milestone,
            "draining": self._draining.step if self._draining is not None else None,
            **self.lags.facts(self.generation),
            "removing": self._folder.remover.is_busy,
            "slots_bytes": self.table.total_bytes + self.table.memory.copy_bytes,
        } | (
            {}
            if self._unprotected is None
            else {unprotected.STATUS_KEY: structs.asdict(self._unprotected)}
        )

    def _is_written_again(self, outcome: Outcome) -> bool:
        """Return True for a failed write that no later checkpoint makes up for.

        Its snapshot stays held, and no later one is written before it. If the job dies meanwhile,
        it therefore resumes from an earlier step, and takes the milestone again.
        """
        is_awaited = _stamp(outcome.cut) == self._final and self.has_workers()
        return outcome.is_outage and (outcome.cut.milestone or is_awaited)

    def _plan_retry(self, outcome: Outcome) -> None:
        stamp = _stamp(outcome.cut)
        if self._retry is not None and self._retry.stamp == stamp:
            pause_s = min(2 * self._retry.pause_s, MAX_RETRY_S)
        else:
            pause_s = FIRST_RETRY_S
            self._tell(
                Failed(
                    step=outcome.cut.point.last_boundary,
                    generation=stamp.generation,
                    milestone=stamp.milestone,
                    text=outcome.error,
                    is_retried=True,
                )
            )
        self._retry = _Retry(stamp, pause_s, self._folder.clock.monotonic() + pause_s)

    def _is_pausing(self) -> bool:
        return self._retry is not None and self._folder.clock.monotonic() < self._retry.due_s

    def _tell(self, outcome: Committed | Failed) -> None:
        if isinstance(outcome, Failed) and outcome.milestone:
            self.write_events([MILESTONE_FAILED.record(outcome.step, {"reason": outcome.text})])
        self._broadcast(outcome)

    def _review_unprotected(self, step: int, generation: int) -> None:
        """After a commit, drop or update the report of `note_unprotected`.

        An older snapshot may still have been on its way when a newer one was rejected.
        """
        if self._unprotected is None:
            return
        has_restarted = generation > self._unprotected_in and step > self._base_step
        if step >= self._unprotected.step or has_restarted:
            self._unprotected = None
        else:
            self._unprotected = structs.replace(self._unprotected, since=step)

    def _covered(self, cut: MemoryCut) -> bool:
        """Return True if the journal has every step up to the cut's, and the cut is not one that a
        lost coordinator had already committed or superseded.
        """
        if cut.generation == self.table.inherited and cut.step <= self._inherited_after:
            return False
        journal = self._journals.get(cut.generation)
        return journal is not None and cut.step <= journal.last_applied

    def _has_rival(self, cut: MemoryCut) -> bool:
        """Return True if a step has both an early snapshot and one at its boundary, and the other
        one is the one in storage. A generation has only one state root for each step.
        """
        stamp = _stamp(cut)
        if stamp[:2] in self._stored_early:
            return not cut.early
        if not cut.early:
            return False
        rivals = (Stamp(cut.step, cut.generation, milestone) for milestone in (False, True))
        return self._is_base(stamp) or "committed" in map(self._fates.get, rivals)

    def _hold(self, cuts: Sequence[MemoryCut]) -> None:
        """Protect these of the `cuts`, which are sorted newest first, and release the others:

        - the cut that is being written, and those that are *owed* to the storage
        - the newest cut, for a restart, unless `_may_be_overwritten` leaves it unheld
        - the cuts before that one, back to the first that can survive the loss of a node (I15)
        - the cut that is being written to the local disks
        - if a slot is left, one that is *in transit*: held only until its peer copies are finished
        """
        wanted = {_stamp(self._draining): self._draining} if self._draining is not None else {}
        # The newest announced checkpoint is owed, even if a memory-only cut has followed it.
        next_checkpoint = max(self._announced.intersection(map(_stamp, cuts)), default=None)
        owed = {
            stamp
            for stamp in map(_stamp, cuts)
            if stamp not in self._fates and (stamp == next_checkpoint or self._must_persist(stamp))
        }
        is_last = self._has_closed or (self._has_lost_rank and self._restart_ends_s is None)
        local = self.local.choose(cuts, self._is_for_disks, is_last=is_last)
        writing = [_stamp(cut) for cut in (self._draining, local) if cut is not None]
        has_one_slot_left = len(owed.union(writing)) >= self.table.num_slots - 1
        has_safe_cut, unheld = False, []
        for cut in cuts:
            stamp = _stamp(cut)
            is_owed = stamp in owed
            if has_safe_cut and not is_owed:
                continue
            if (
                not is_owed
                and cut is not cuts[-1]
                and self._may_be_overwritten(cut, cuts[0], writing if has_one_slot_left else ())
            ):
                unheld.append(cut)
            elif self._hold_everywhere(cut):
                wanted[stamp] = cut
                has_safe_cut = has_safe_cut or stamp in self._fates or not self._needs_copies(cut)
        self._newest = max([*unheld, *wanted.values()], key=_stamp, default=None)
        self._only_for_disks = None if local is None or _stamp(local) in wanted else local
        if local is not None and self._hold_everywhere(local):
            wanted[_stamp(local)] = local
            self._order_local_write(local)
        self.in_transit = self._choose_in_transit(unheld, num_held=len(owed.union(writing, wanted)))
        if self.in_transit is not None and self._hold_everywhere(self.in_transit):
            wanted[_stamp(self.in_transit)] = self.in_transit
        self.table.mark_in_transit(self.in_transit)
        for stamp, cut in self._held.items():
            if stamp not in wanted:
                self.table.release(cut)
        self._held = wanted
        self.table.sweep(wanted.values(), self.world_size)
        needed = {snapshot.generation for snapshot in self.table.to_hold} | {self.generation}
        self._journals = {
            number: journal for number, journal in self._journals.items() if number in needed
        }

    def _hold_everywhere(self, cut: MemoryCut) -> bool:
        """Ask all nodes to hold a cut, and return True once they do."""
        return _stamp(cut) in self._held or self.table.hold(cut)

    def _choose_in_transit(self, unheld: Sequence[MemoryCut], num_held: int) -> MemoryCut | None:
        """Return the cut to hold for its peer copies, if that leaves a slot for a checkpoint.

        The choice stays the same until those copies are finished. Otherwise a newer snapshot could
        replace each one before its copies are complete.
        """
        uncopied = list(filter(self._needs_copies, unheld))
        if not uncopied or num_held + 1 >= self.table.num_slots:
            return None
        return self.in_transit if self.in_transit in uncopied else uncopied[0]

    def _is_for_disks(self, cut: MemoryCut) -> bool:
        """Return True if a cut may be written to the local disks. Its peer copies must be finished,
        because they are written with it.
        """
        is_ahead = cut.step > max(self._base_step, self._last_committed or 0)
        is_current = cut.generation == self.generation and not cut.early
        return is_ahead and is_current and not self._needs_copies(cut)

    def _order_local_write(self, cut: MemoryCut) -> None:
        if self.local.order is None:
            journal = self._journals[cut.generation]
            self._prompt_sync.request(journal)  # a start uses only a step that the journal has
            self.local.begin(journal.generation.nonce)

    def _may_be_overwritten(
        self, cut: MemoryCut, newest: MemoryCut, writing: Sequence[Stamp]
    ) -> bool:
        """Return True for a memory-only cut that must stay unheld, so that the ranks keep a slot.

        For example, step 100 is being written from one of two slots. Holding step 101 too would
        stop all snapshots until that write ends. Likewise, holding a cut that still lacks its peer
        copies could make the next checkpoint wait for them.

        `writing` has the cuts that are being written. It is empty if several slots are left.
        """
        stamp = _stamp(cut)
        if self._folder.rules.persists_all or stamp in self._announced or stamp in self._fates:
            return False
        # After a failure, the newest cut is held: the restart needs it, and an unheld slot that was
        # lent for a rescue would be closed. An older cut that still lacks its peer copies is not
        # held, because the rescue needs its slot.
        if self._has_lost_rank:
            return cut is not newest and self._needs_copies(cut)
        if writing:
            return min(writing) < stamp
        return self._needs_copies(cut)

    def _needs_copies(self, cut: MemoryCut) -> bool:
        return self._folder.rules.peer_bytes_per_s > 0 and self.table.needs_copies(cut)

    def _next(self) -> MemoryCut | None:
        """Return the held cut to write next: the oldest that must be stored, or else the newest."""
        waiting = [
            cut
            for stamp, cut in self._held.items()
            if stamp not in self._fates
            and cut is not self._draining
            and cut != self._only_for_disks
        ]
        urgent = [cut for cut in waiting if self._must_persist(_stamp(cut))]
        if urgent:
            return min(urgent, key=_stamp)
        if not self._folder.rules.persists_all and not self._has_lost_rank:
            waiting = [cut for cut in waiting if _stamp(cut) in self._announced]

        # Storing an early snapshot rules out the one at the boundary, which a worker or its rescue
        # may still complete.
        if any(cut.early for cut in waiting) and (self.has_workers() or self.table.is_confirming):
            waiting = [cut for cut in waiting if not cut.early]
        return max(waiting, key=_stamp, default=None)

    def _is_stale(self, writing: MemoryCut, waiting: MemoryCut) -> bool:
        """Return True if a write only delays the last checkpoint of a run that has ended.

        During training, every write is finished.
        """
        stamp = _stamp(writing)
        return self._has_closed and stamp < _stamp(waiting) and not self._must_persist(stamp)

    def _must_persist(self, stamp: Stamp) -> bool:
        """Return True if a newer snapshot cannot replace this one.

        A base must reach the disk, so that its generation's initial state can be verified later.
        With `keep_best`, any checkpoint may turn out to be the best.
        """
        keep = self._folder.rules.keep
        return (
            stamp.milestone
            or stamp == self._final
            or self._is_base(stamp)
            or (keep is not None and keep.best is not None and stamp in self._announced)
        )

    def _yields_to_restart(self, stamp: Stamp) -> bool:
        """Return True if this snapshot's write should wait for the restart in progress.

        Only a snapshot that is written because of a failure waits, and only for one restart.
        """
        if self._restart_ends_s is None:
            return False
        if self._has_lost_rank:  # the new generation is not open yet
            return stamp not in self._announced and not self._must_persist(stamp)
        return not self._announced and not stamp.milestone

    def _is_base(self, stamp: Stamp) -> bool:
        """Return True if this generation or an earlier one resumed from this snapshot."""
        return stamp[:2] in self._bases

    def _tell_overtaken(self) -> None:
        """Report snapshots that were superseded before they could be persisted."""
        newest = max(self._held, default=Stamp(-1, -1))
        for stamp in sorted(self._announced):
            step, generation, milestone, _ = stamp
            if stamp in self._fates:
                self._announced.discard(stamp)
            elif (
                stamp < newest
                and SnapshotId(step, generation, milestone, self.world_size)
                not in self.table.to_hold
            ):
                missing = self.table.missing(generation, step, self.world_size)
                why = (
                    f"ranks [{name_ranks(missing)}] have none of it"
                    if missing
                    else "writing is slower than the interval"
                )
                text = f"superseded by step {newest.step} before it was durable: {why}"
                self.write_events([MEMORY_ONLY.record(step, {"reason": text})])
                self._set_fate(stamp, "superseded")
                self._announced.discard(stamp)
                self._tell(
                    Failed(
                        step=step,
                        generation=generation,
                        milestone=milestone,
                        text=text,
                        superseded=True,
                    )
                )

    def _tell_gone(self, gone: Mapping[int, str]) -> None:
        """Fail the current generation's announced snapshots that lack a departed rank's part."""
        for stamp in sorted(self._announced):
            step, generation, milestone, _ = stamp
            if generation != self.generation or stamp in self._fates:
                continue
            missing = set(self.table.missing(generation, step, self.world_size))
            rank = next((rank for rank in gone if rank in missing), None)
            if rank is None:
                continue
            self._set_fate(stamp, "abandoned")
            self._announced.discard(stamp)
            text = f"rank {rank} disconnected before its snapshot was complete" + (
                f": {gone[rank]}" if gone[rank] else ""
            )
            self._tell(
                Failed(
                    step=step, generation=generation, milestone=milestone, text=text, abandoned=True
                )
            )

    def _set_fate(self, stamp: Stamp, fate: str) -> None:
        self._fates[stamp] = fate
        if self._retry is not None and self._retry.stamp == stamp:
            self._retry = None
        while len(self._fates) > MAX_FATES:
            del self._fates[min(self._fates)]
