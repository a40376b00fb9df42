"""Turn memory snapshots into checkpoints, one at a time, in a low-priority thread of the
coordinator.

1. On several nodes, each reports what its *part* of the snapshot (that of its ranks) holds. If two
   replicas of a piece differ, they have *diverged*, and the save fails.
2. A *ticket* divides the pieces among the nodes. Each writes its *share*, and returns a *receipt*.
3. The coordinator commits the receipts to the log.

A snapshot with NaN is *poisoned*, and is not committed unless `allow_nonfinite` is set.
"""

from __future__ import annotations

import contextlib
import errno
import os
import threading
import traceback
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial

from unbroken.agent.cluster_table import LOCAL
from unbroken.agent.directory import Directory
from unbroken.agent.folder import RunFolder
from unbroken.agent.node_memory import NodeMemory
from unbroken.agent.peer_messages import Prepare, Report, Write
from unbroken.agent.receipts import ReceiptBox, require_intact, run_task
from unbroken.agent.write_gate import OUTAGES, StorageFailed
from unbroken.checkpoint.committer import Committer, LiveJournal
from unbroken.checkpoint.node_writer import NodeWriter
from unbroken.checkpoint.protocol import Receipt
from unbroken.checkpoint.restore_plan import MemoryCut
from unbroken.core.errors import (
    CheckFailed,
    Fenced,
    SaveFailed,
    Transient,
    UnbrokenError,
    Unsound,
    describe,
)
from unbroken.core.host.os import yield_to_others
from unbroken.core.interpreter.garbage import without_collections
from unbroken.core.journal.events import (
    COLLECT_FAILED,
    MEMORY_ALTERED,
    POISONED,
    SAVE_FAILED,
    EventType,
    Reason,
)
from unbroken.core.ports import COST_CLOCK, failpoint
from unbroken.core.protocol.messages import SnapshotPart
from unbroken.core.tensors.ownership import disagreements
from unbroken.snapshot.memory_source import Diverged, first_few
from unbroken.snapshot.slot_table import SnapshotId
from unbroken.store import paths
from unbroken.store.packs.deltas import FullEvery
from unbroken.store.repository import Repository

MAX_WRITES = 3
"""A write is repeated when checkpoints whose chunks it refers to are withdrawn meanwhile."""

MAX_COMPARED = 4
"""At most this many diverged nodes are compared piece by piece."""

IDLE_WAIT_S = 2.0
"""The idle thread looks at the free disk space this often."""


@dataclass(frozen=True)
class PersistJob:
    """A snapshot to write as a checkpoint, and its destination. Its slots are held meanwhile.

    `parts` maps the parts of the snapshot, in rank order, to the agents that hold them.
    """

    cut: MemoryCut
    repository: Repository
    journal: LiveJournal
    memory: NodeMemory
    parts: Mapping[SnapshotPart, str]
    followers: ReceiptBox = field(default_factory=ReceiptBox)
    is_retry: bool = False


class DivergedOnNode(SaveFailed):
    """The replicas within another node differ."""


class Poisoned(CheckFailed):
    """A snapshot holds NaN or infinities where there must be none."""


@dataclass(frozen=True)
class Outcome:
    """The result of a persist job: `state_root` if committed, else `error`.

    A poisoned snapshot must not be restored. After an outage, the same write may succeed later.
    """

    cut: MemoryCut
    seconds: float
    state_root: str = ""
    error: str = ""
    is_poisoned: bool = False
    is_fenced: bool = False
    is_diverged: bool = False
    is_outage: bool = False
    cpu_s: float = 0.0


class Persister:
    """The thread that writes a memory snapshot to storage and commits it as a checkpoint.

    It calls `done` with each outcome; submit the next job only after that call.
    """

    def __init__(self, folder: RunFolder, done: Callable[[Outcome], None]) -> None:
        self._folder = folder
        self._done = done
        self._turn = threading.Condition()
        self._job: PersistJob | None = None
        self._unsynced: dict[int, LiveJournal] = {}
        self._ending = False
        # A writer remembers the base of the next delta.
        self._writer_of = lru_cache(1)(NodeWriter.of)
        self._thread = threading.Thread(target=self._work, name="drain", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def submit(self, job: PersistJob) -> None:
        """Queue the next job."""
        with self._turn:
            assert self._job is None, "one job at a time"
            self._job = job
            self._turn.notify()

    def sync(self, journal: LiveJournal) -> None:
        """Make a journal durable when there is time."""
        with self._turn:
            self._unsynced[journal.generation.number] = journal
            self._turn.notify()

    def stop(self, timeout_s: float) -> bool:
        """Stop the thread once the journals are durable.

        Returns False if its work does not end in time. That work then ends with the process.
        """
        with self._turn:
            self._ending = True
            self._turn.notify()
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _work(self) -> None:
        yield_to_others()
        while True:
            with self._turn:
                self._turn.wait_for(
                    lambda: self._job is not None or self._unsynced or self._ending, IDLE_WAIT_S
                )
                job = self._job
                self._job = None
                journals = list(self._unsynced.values())
                self._unsynced = {}
                # Read this under the same lock, so that no journal is queued unnoticed before the
                # thread ends.
                is_ending = self._ending
            self._make_room()
            for journal in journals:
                try_sync(journal)
            if job is not None:
                with job.memory.gate.using_space():
                    self._done(self._persist(job))
                    self._folder.remover.start(partial(_collect_failed, job))
                    self._make_room()
            elif not journals and is_ending:
                return

    def _make_room(self) -> None:
        # The next turn tries again, and a save that fails is reported.
        with contextlib.suppress(OSError, UnbrokenError):
            self._folder.make_room()

    def _persist(self, job: PersistJob) -> Outcome:
        start_s = self._folder.clock.monotonic()
        start_cpu_s = COST_CLOCK.process_time()  # the write has threads of its own
        try:
            state_root = _persist_with_room(job, self._folder, self._writer_of(job.repository))
        except Exception as error:  # noqa: BLE001
            # A failed save must not harm the run or end the agent (I9); it is reported to all.
            if not isinstance(error, (OSError, UnbrokenError)):
                traceback.print_exc()
            text, is_poisoned = describe(error), isinstance(error, Poisoned)
            is_cancelled = job.memory.gate.cancelled == SnapshotId.of(job.cut)
            if is_poisoned or not (is_cancelled or job.is_retry):
                _note(job, POISONED if is_poisoned else SAVE_FAILED, text)
            try_sync(job.journal)
            return Outcome(
                job.cut,
                self._folder.clock.monotonic() - start_s,
                error=text,
                is_poisoned=is_poisoned,
                is_fenced=isinstance(error, Fenced) and self._folder.is_taken_over,
                is_diverged=isinstance(error, (Diverged, DivergedOnNode)),
                is_outage=isinstance(error, OUTAGES),
            )
        seconds = self._folder.clock.monotonic() - start_s
        return Outcome(job.cut, seconds, state_root, cpu_s=COST_CLOCK.process_time() - start_cpu_s)


def _persist_with_room(job: PersistJob, folder: RunFolder, writer: NodeWriter) -> str:
    """Like `persist`. If there is no space, delete the older checkpoints that are kept only while
    there is room (the *history*), and write again.
    """
    try:
        return persist(job, folder, writer)
    except OUTAGES as error:
        text = describe(error)  # another node's error has no errno
        is_over_quota = os.strerror(errno.EDQUOT) in text
        folder.space.has_quota |= is_over_quota
        if not ((is_over_quota or os.strerror(errno.ENOSPC) in text) and folder.delete_history()):
            raise
    return persist(job, folder, writer)


@without_collections()
def persist(job: PersistJob, folder: RunFolder, writer: NodeWriter) -> str:
    """Write and commit one snapshot, and return its state root.

    If OSError or UnbrokenError is raised, nothing was committed.

    Old checkpoints are withdrawn on return, but their files stay until `folder.remover` is started.
    """
    failpoint("drain.begin")
    cut, rules = job.cut, folder.rules
    # This node's part, in a list that is empty if other nodes have rescued all its ranks.
    own = [job.memory.source(SnapshotId.of(cut), source.rank) for source in cut.slots[:1]]
    committer = Committer(
        job.repository, folder.writer, folder.clock, check_lease=folder.check_lease
    )
    prepared = _ask_all(job, Prepare(), writer, committer) if len(job.parts) > 1 else []
    _compare_replicas(job, prepared)
    holdings = [report.holdings for report in prepared if report.holdings is not None]
    for attempt in range(1, MAX_WRITES + 1):
        job.journal.check_folder()
        folder.check_lease()
        full_every = FullEvery(rules.full_steps, rules.full_s)
        ticket = committer.plan(
            job.journal.generation,
            cut.step,
            holdings,
            milestone=cut.milestone,
            early=cut.early,
            full_every=full_every,
        )
        written = _ask_all(job, Write(ticket, rules.allow_nonfinite), writer, committer)
        failpoint("drain.written")
        for source in own:
            require_intact(source)
        try:
            commit = committer.commit(
                ticket, _receipts(written), job.journal, failpoint_name="drain.before_commit"
            )
            break
        except Transient:
            if attempt == MAX_WRITES:
                raise
    failpoint("drain.committed")
    origin = paths.origin(job.journal.generation.nonce)
    packs = {
        path: size
        for receipt in _receipts(written)
        for path, size in receipt.packs.items()
        if paths.origin_of(path) == origin
    }
    folder.space.committed(cut.step, packs, folder.clock.monotonic())
    for text in (report.altered for report in written if report.altered):
        _note(job, MEMORY_ALTERED, text)
        print(f"memory altered: {text}", flush=True)
    try:
        # Withdraw before the next checkpoint is planned, so that no node reuses chunks that are
        # about to be deleted (I2).
        folder.withdraw(job.repository)
    except (OSError, UnbrokenError) as error:
        _collect_failed(job, error)
    return commit.state_root


def try_sync(journal: LiveJournal) -> None:
    """Make a journal durable. An error is logged, not raised."""
    try:
        journal.sync()
    except (OSError, UnbrokenError) as error:
        # Safe: the lines stay in memory and the next commit syncs or fails aloud.
        print(
            f"journal of generation {journal.generation.number} could not be synced: "
            f"{describe(error)}",
            flush=True,
        )


def _note(job: PersistJob, kind: EventType[Reason], reason: str) -> None:
    # Safe to ignore: workers also get a message, and a failed journal has already reported its own
    # error.
    with contextlib.suppress(UnbrokenError):
        job.journal.add([kind.record(job.cut.step, {"reason": reason})])


def _ask_all(
    job: PersistJob, request: Prepare | Write, writer: NodeWriter, committer: Committer
) -> list[Report]:
    """Run a request for all parts at once, and return the reports in order.

    If one fails, the shares of the others are removed.
    """
    parts, agents = tuple(job.parts), tuple(job.parts.values())
    tasks = [
        (agents[task.node], task)
        for task in Directory(parts).tasks(request, SnapshotId.of(job.cut))
    ]
    job.followers.send([(agent, task) for agent, task in tasks if agent != LOCAL])
    reports: dict[int, Report] = {}
    try:
        for task in (task for agent, task in tasks if agent == LOCAL):
            try:
                reports[task.node] = run_task(task, job.memory, writer)
            except Unsound as error:
                reports[task.node] = Report(error=first_few(error.faults), is_poisoned=True)
    finally:
        reports |= job.followers.wait()
        errors = [report for _, report in sorted(reports.items()) if report.error]
        if errors or len(reports) < len(parts):
            committer.abandon(_receipts(reports.values()))
        if diverged := [report.error for report in errors if report.is_diverged]:
            # All other nodes, this one included, then fail to read that node's layout.
            raise DivergedOnNode(first_few(diverged, 3))
    if poisoned := [report.error for report in errors if report.is_poisoned]:
        raise Poisoned(f"the state of step {job.cut.step} is poisoned: {poisoned[0]}")
    if errors:
        kind = StorageFailed if all(report.is_outage for report in errors) else SaveFailed
        raise kind(first_few([report.error for report in errors], 3))
    return [reports[node] for node in range(len(parts))]


def _receipts(reports: Iterable[Report]) -> list[Receipt]:
    return [report.receipt for report in reports if report.receipt is not None]


def _compare_replicas(job: PersistJob, reports: Sequence[Report]) -> None:
    """Raise Diverged if the nodes' digests of a replicated piece differ.

    The nodes' lists of pieces are fetched only then, to name the pieces that differ.
    """
    odd = disagreements(report.fingerprints for report in reports)
    if not odd:
        return
    ranks: dict[str, list[int]] = {}
    with job.memory.peers(SnapshotId.of(job.cut), tuple(job.parts)) as peers:
        for node, other in list(odd.items())[:MAX_COMPARED]:
            expected = {entry.key: entry.fingerprint for entry in peers[other].entries()}
            for entry in peers[node].entries():
                if expected.get(entry.key, entry.fingerprint) != entry.fingerprint:
                    ranks.setdefault(entry.piece.pointer, []).extend(
                        [entry.rank] if entry.piece.offsets else peers[node].ranks
                    )
    raise Diverged(job.cut.step, ranks)


def _collect_failed(job: PersistJob, error: Exception) -> None:
    """Report that old checkpoints could not be deleted. The new checkpoint is committed all the
    same, and a later deletion removes what is left.
    """
    _note(job, COLLECT_FAILED, describe(error))
    print(f"old checkpoints could not be removed: {describe(error)}", flush=True)
