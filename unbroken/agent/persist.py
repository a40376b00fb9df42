"""Persist memory snapshots one at a time in a low-priority thread: hash, write, compare replicas, journal, commit, collect garbage.

A delta checkpoint is computed against the previous snapshot's slots, as long as they are unchanged.

A snapshot with NaN is not committed unless `allow_nonfinite` is set. Rank 0's bytes are checked while they are in the CPU cache for
hashing, at 0.02 s per GB. The other costs are one BLAKE3 pass over each rank's bytes (6-8 GB/s per core) and one sequential write of the
data that the store does not have yet.
"""

from __future__ import annotations

import contextlib
import threading
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from msgspec import UNSET

from unbroken.agent.folder import RunFolder
from unbroken.agent.peer_messages import Collect, Receipt
from unbroken.agent.receipts import parts_of, replica_fingerprints
from unbroken.agent.restore_plan import MemoryCut
from unbroken.agent.slot_table import SnapshotId
from unbroken.agent.unshard import gathered, joined
from unbroken.checkpoint.committer import LiveJournal
from unbroken.core.codec.finite import poison
from unbroken.core.errors import CheckFailed, Damaged, Fenced, SaveFailed, Transient, UnbrokenError, Unsound, describe
from unbroken.core.os import yield_to_others
from unbroken.core.ports import failpoint
from unbroken.core.records import EventRecord, Manifest, ManifestRef, RootRecord
from unbroken.core.slots import Slot
from unbroken.core.snapshot import NodeSnapshot
from unbroken.store.logs.log import Key
from unbroken.store.packs.deltas import Remembered
from unbroken.store.packs.parts import AnyPart, Part
from unbroken.store.repository import Repository

MAX_WRITES = 3
"""A write is repeated when checkpoints whose chunks it refers to are withdrawn meanwhile."""

IDLE_WAIT_S = 60.0
"""The idle thread wakes this often, so that no wait is unbounded."""

MAX_NAMED = 8
"""Pieces named in an error; the rest is counted."""


@dataclass(frozen=True)
class PersistJob:
    """A held cut, this node's slots of it in rank order, its destination, and a call that fetches the other nodes' receipts."""

    cut: MemoryCut
    repository: Repository
    slots: tuple[Slot, ...]
    journal: LiveJournal
    collect: Callable[[Collect], list[Receipt]] = lambda request: []

    @property
    def whole(self) -> bool:
        """True if nobody has overwritten or freed a slot."""
        return all(slot.is_ready and slot.stamp[:2] == (self.cut.generation, self.cut.step) for slot in self.slots if not slot.frozen_id)

    @property
    def key(self) -> Key:
        """The key of the resulting checkpoint."""
        return self.cut.step, self.cut.generation


class Poisoned(CheckFailed):
    """A snapshot holds NaN or infinities where there must be none."""


@dataclass(frozen=True)
class Outcome:
    """The result of a persist job: `state_root` if committed, else `error`. A poisoned snapshot must not be restored."""

    cut: MemoryCut
    seconds: float
    state_root: str = ""
    error: str = ""
    is_poisoned: bool = False
    is_fenced: bool = False


class Persister:
    """The persist thread. It calls `done` with each outcome; submit the next job only after that call."""

    def __init__(self, folder: RunFolder, done: Callable[[Outcome], None]) -> None:
        self._folder = folder
        self._done = done
        self._turn = threading.Condition()
        self._job: PersistJob | None = None
        self._unsynced: dict[int, LiveJournal] = {}
        self._ending = False
        self._last: PersistJob | None = None
        self._thread = threading.Thread(target=self._work, name="drain", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def submit(self, job: PersistJob) -> None:
        """Queue the next job."""
        with self._turn:
            assert self._job is None, "one cargo at a time"
            self._job = job
            self._turn.notify()

    def sync(self, journal: LiveJournal) -> None:
        """Make a journal durable when there is time."""
        with self._turn:
            self._unsynced[journal.generation.number] = journal
            self._turn.notify()

    def stop(self, timeout_s: float) -> bool:
        """End once journals are durable; False if the work in progress does not end in time (it then ends with the process)."""
        with self._turn:
            self._ending = True
            self._turn.notify()
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _work(self) -> None:
        yield_to_others()
        while True:
            with self._turn:
                self._turn.wait_for(lambda: self._job is not None or self._unsynced or self._ending, IDLE_WAIT_S)
                job, self._job = self._job, None
                journals, self._unsynced = list(self._unsynced.values()), {}
            for journal in journals:
                try_sync(journal)
            if job is not None:
                self._done(self._drain(job))
            elif not journals and self._ending:
                return

    def _drain(self, job: PersistJob) -> Outcome:
        start_s = self._folder.clock.monotonic()
        try:
            state_root = drain(job, self._folder, self._last)
            self._last = job
        except Exception as error:  # noqa: BLE001  a failed save must not harm the run or end the agent (I9); it is reported to all
            if not isinstance(error, (OSError, UnbrokenError)):
                traceback.print_exc()
            text, is_poisoned = describe(error), isinstance(error, Poisoned)
            _note(job, "poisoned" if is_poisoned else "save_failed", text)
            try_sync(job.journal)
            return Outcome(
                job.cut,
                self._folder.clock.monotonic() - start_s,
                error=text,
                is_poisoned=is_poisoned,
                is_fenced=isinstance(error, Fenced) and self._folder.is_taken_over,
            )
        return Outcome(job.cut, self._folder.clock.monotonic() - start_s, state_root=state_root)


def drain(job: PersistJob, folder: RunFolder, last: PersistJob | None = None) -> str:
    """Write and commit one snapshot, and return its state root. If OSError or UnbrokenError is raised, nothing was committed.

    `last` is the previously committed job, whose slots may still hold the base for a delta.
    """
    failpoint("drain.begin")
    snapshot = NodeSnapshot(job.slots)
    remembered = None if last is None or last.repository is not job.repository else _remembered(last)
    receipts = job.collect(Collect(SnapshotId.of(job.cut)))
    _compare_replicas(job, snapshot, receipts)
    per_rank = {rank: parts_of(snapshot.own(rank)) for rank in snapshot.ranks}
    per_rank |= {rank: [Part(piece, memoryview(data)) for piece, data in own] for receipt in receipts for rank, own in receipt.own.items()}
    if len(per_rank) != job.cut.world_size:
        raise SaveFailed(f"only {len(per_rank)} of {job.cut.world_size} ranks still have the snapshot")
    for attempt in range(1, MAX_WRITES + 1):
        job.journal.check_folder()
        folder.check_lease()
        manifest, ref = _write(job, snapshot, per_rank, folder, remembered)
        failpoint("drain.written")
        if not job.whole:
            raise SaveFailed("the snapshot was given up while it was being written: a newer start took its place")
        try:
            _commit(job, snapshot.milestone, manifest, ref, folder)
            break
        except Transient:
            if attempt == MAX_WRITES:
                raise
    failpoint("drain.committed")
    if remembered is not None and remembered.altered:
        text = f"the snapshot of step {remembered.key[0]} is not what was committed any more: {_named(sorted(remembered.altered))}"
        _note(job, "memory_altered", text)
        print(f"memory altered: {text}", flush=True)
    _collect(job, folder)
    failpoint("drain.collected")
    return manifest.state_root


def try_sync(journal: LiveJournal) -> None:
    """Make a journal durable if that can be done."""
    try:
        journal.sync()
    except (OSError, UnbrokenError) as error:
        # Safe: the lines stay in memory and the next commit syncs or fails aloud.
        print(f"journal of generation {journal.generation.number} could not be synced: {describe(error)}", flush=True)


def _note(job: PersistJob, name: str, reason: str) -> None:
    # Safe to ignore: workers also get a message, and a failed journal has already reported its own error.
    with contextlib.suppress(UnbrokenError):
        job.journal.add([EventRecord(name=name, step=job.cut.step, facts={"reason": reason})])


def _remembered(last: PersistJob) -> Remembered | None:
    """Return views of a committed snapshot for use as a delta base. The slots are not held, so a worker may overwrite them."""

    def is_there() -> bool:
        try:
            return last.whole
        except ValueError:  # closed meanwhile, because its rank was given a larger one
            return False

    pieces: dict[tuple[int | None, str], memoryview] = {}
    try:
        if not is_there():
            return None
        snapshot = NodeSnapshot(last.slots)
        pieces |= {(rank, staged.piece.pointer): staged.data for rank in snapshot.ranks for staged in snapshot.own(rank)}
        pieces |= {(None, part.piece.pointer): part.data for part in parts_of(snapshot.shared())}
    except (Damaged, ValueError):  # safe: being overwritten already; then the checkpoint is read back
        return None
    return Remembered(last.key, pieces, is_there)


def _named(found: Sequence[str]) -> str:
    more = f" and {len(found) - MAX_NAMED} more" if len(found) > MAX_NAMED else ""
    return f"{'; '.join(found[:MAX_NAMED])}{more}"


def _write(
    job: PersistJob, snapshot: NodeSnapshot, per_rank: dict[int, list[Part]], folder: RunFolder, remembered: Remembered | None
) -> tuple[Manifest, ManifestRef]:
    """Write the snapshot's packs and manifest. Sharded tensors are assembled one at a time, so the result is independent of the mesh.

    Raises Poisoned, naming the first non-finite pieces. Only rank 0's replica is checked, because the others must be identical.
    """
    shards = [staged for staged in snapshot.shared() if staged.piece.offsets is not UNSET]
    for staged in shards:
        staged.verify()
    logical: list[AnyPart] = [*parts_of(snapshot.shared()), *joined(gathered(staged[:3] for staged in shards))]
    try:
        return job.repository.write(
            step=job.cut.step,
            generation=job.cut.generation,
            nonce=job.journal.generation.nonce,
            node=0,
            world_size=job.cut.world_size,
            logical=logical,
            per_rank=dict(sorted(per_rank.items())),
            look=None if folder.rules.allow_nonfinite else poison,
            encoding=folder.encoding(job.repository, job.cut.step, milestone=snapshot.milestone),
            remembered=remembered,
        )
    except Unsound as error:
        raise Poisoned(f"the state of step {job.cut.step} is poisoned: {_named(error.faults)}") from None


def _compare_replicas(job: PersistJob, snapshot: NodeSnapshot, receipts: list[Receipt]) -> None:
    """Every logical piece must have the same bytes on every rank that has logical pieces at all; CheckFailed names those that do not."""
    differing = snapshot.diverged()
    replicas: dict[int, dict[str, str]] = {}
    remote = [found for receipt in receipts for found in receipt.digests.values()]
    if remote and not differing and remote.count(replica_fingerprints(snapshot, in_detail=False)) < len(remote):
        for receipt in job.collect(Collect(SnapshotId.of(job.cut), in_detail=True)):
            replicas |= receipt.digests
    first = replica_fingerprints(snapshot, in_detail=True) if replicas else {}
    for rank, here in sorted(replicas.items()):
        if here:
            for pointer in sorted(p for p in first.keys() | here.keys() if first.get(p) != here.get(p)):
                differing.setdefault(pointer, []).append(rank)
    if differing:
        named = [f"{pointer} (ranks {', '.join(map(str, ranks))})" for pointer, ranks in differing.items()]
        raise CheckFailed(f"replicas have diverged at step {job.cut.step}: not the same as on rank 0: {_named(named)}")


def _commit(job: PersistJob, milestone: bool, manifest: Manifest, ref: ManifestRef, folder: RunFolder) -> None:
    """Journal first, then the log entry that counts its lines."""
    roots = RootRecord(step=job.cut.step, state_root=manifest.state_root, rank_roots=manifest.rank_roots)
    head, num_lines = job.journal.mark(roots)
    job.journal.sync()
    failpoint("drain.before_commit")
    folder.check_lease()
    job.repository.commit(
        manifests=[(manifest, ref)],
        milestone=milestone,
        journal_head=head,
        journal_lines=num_lines,
        writer=folder.writer,
        clock=folder.clock,
    )


def _collect(job: PersistJob, folder: RunFolder) -> None:
    try:
        folder.collect(job.repository)
    except (OSError, UnbrokenError) as error:
        # Safe: what could not be removed is removed by a later collection; the checkpoint itself is committed.
        _note(job, "collect_failed", describe(error))
        print(f"old checkpoints could not be removed: {describe(error)}", flush=True)
