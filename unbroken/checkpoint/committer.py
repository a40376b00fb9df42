"""Open generations, plan saves and commit them.

`Store`, DCP and the agent all commit through `Committer`. `plan` tells the nodes what to write,
and `commit` makes their files a checkpoint. Terms, of which `protocol.py` has the first three:

    holdings    Which boxes of which tensors a node has in memory.
    ticket      The instructions for one save. Its *placement* says which node writes which box.
    receipt     A node's summary of the manifest that it has written.
    index       Which node has stored which box, and each whole tensor's digest. It is written as
                one more manifest if there is a placement.
    leaf        1 MiB of a whole tensor. The tensor's digest is built from its leaves' hashes, so it
                does not depend on the sharding.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from functools import lru_cache

from msgspec import UNSET

from unbroken.checkpoint.placement import Placement, place, size_of
from unbroken.checkpoint.protocol import Holdings, Receipt, Ticket
from unbroken.core.codec.digest import digest, text_digest
from unbroken.core.errors import SaveFailed, StoreError
from unbroken.core.journal.events import STAGED
from unbroken.core.journal.records import (
    BeginRecord,
    CheckpointIndex,
    CommitEntry,
    EventRecord,
    Generation,
    Keep,
    Piece,
    Record,
    RootRecord,
    StepRecord,
    StoredPiece,
    Writer,
)
from unbroken.core.limits import LEAF_BYTES
from unbroken.core.ports import Clock, Tier, failpoint
from unbroken.core.tensors.ownership import DIGEST_BYTES, Tiling, hash_spans, tensor_digest
from unbroken.store import paths
from unbroken.store.commits.logged import event_of
from unbroken.store.logs.fence import Share
from unbroken.store.logs.journal import JournalTail, JournalWriter
from unbroken.store.logs.log import is_exact
from unbroken.store.packs.deltas import FullEvery
from unbroken.store.packs.index import Layout, make_index, on_node, root_of
from unbroken.store.packs.manifests import kind_of, load_written
from unbroken.store.packs.shard_reader import ShardReader
from unbroken.store.repository import Part, Repository

MAX_RANK_ROOTS = 64
"""The journal has one digest in place of more rank roots than this. The manifests have them all."""


def root_record(
    step: int, state_root: str, rank_roots: Sequence[str], *, early: bool = False
) -> RootRecord:
    """Return the journal's record of a snapshot. `rank_roots` are in rank order."""
    if len(rank_roots) > MAX_RANK_ROOTS:
        rank_roots = [text_digest(*rank_roots)]
    return RootRecord(
        step=step, state_root=state_root, rank_roots=tuple(rank_roots), early=early or UNSET
    )


class LiveJournal:
    """The journal of one generation, which one thread may append to while another commits.

    Attributes:
        may_have_successor: Another process may continue this journal, if it takes this process for
            dead.
    """

    def __init__(self, tier: Tier, lineage: str, generation: Generation) -> None:
        self.generation = generation
        self.last_applied = generation.base_step
        self.may_have_successor = False
        self._tier = tier
        self._writer = JournalWriter(tier, lineage, generation.number, generation.nonce)
        self._lock = threading.Lock()
        self._failure: StoreError | None = None
        self._marks: dict[Record, tuple[str, int]] = {}
        self._syncing = threading.Lock()
        self._is_abandoned = False

    @classmethod
    def taken_over(cls, tier: Tier, lineage: str, generation: Generation) -> LiveJournal:
        """Continue the journal of a writer that is gone.

        Raises Damaged or StoreError unless it ends with an intact line.
        """
        journal = cls(tier, lineage, generation)
        tail = JournalTail(tier, lineage, generation.number, generation.nonce)
        for line in tail.read():
            if isinstance(line.record, StepRecord):
                journal.last_applied = line.record.step
        journal._writer.take_over(tail)
        journal.may_have_successor = True  # or its first writer is alive after all
        return journal

    def add(self, records: Iterable[Record]) -> None:
        """Append records in order. Once a line has been lost, every call raises StoreError."""
        with self._lock:
            for record in records:
                if self._failure is not None:
                    raise self._failure
                try:
                    self._writer.add(record)
                except StoreError as error:
                    self._failure = error
                    raise
                if isinstance(record, StepRecord) or (
                    isinstance(record, EventRecord) and record.name == STAGED.name
                ):
                    self.last_applied = record.step

    def mark(self, record: RootRecord) -> tuple[str, int]:
        """Append a root record unless it repeats the last.

        Return its chain value and the number of lines through it.
        """
        with self._lock:
            if record not in self._marks:
                self._writer.add(record)
                self._marks = {record: (self._writer.head, self._writer.num_lines)}
            return self._marks[record]

    def kept_open(self, seconds: float) -> AbstractContextManager[None]:
        """Check the file once, so that the syncs of the next `seconds` only write and flush it."""
        return self._writer.kept_open(seconds)

    def sync(self) -> None:
        """Make all lines durable."""
        with self._syncing:
            if not self._writer.is_open:
                self.check_folder()
            self._writer.sync(is_contested=self.may_have_successor)

    def abandon(self) -> None:
        """Refuse every later sync. Call when the run is gone, before a new run takes its folder.

        The new run's journal has the same path, so a sync that is still queued would append to it.
        """
        with self._syncing:
            self._is_abandoned = True

    def check_folder(self) -> None:
        """Raise SaveFailed if the run folder was removed, so that it is not recreated."""
        if self._is_abandoned:
            raise SaveFailed("the run folder has been removed or replaced")
        try:
            self._tier.size(paths.RUN)
        except FileNotFoundError:
            raise SaveFailed("the run folder has been removed") from None


class Committer:
    """The one process that changes a lineage's log.

    It works from receipts, so it needs neither tensors nor the nodes' manifests.

    Args:
        repository: The lineage.
        writer: This process, as recorded in log entries.
        clock: The source of timestamps.
        check_lease: Raises Fenced if another writer has taken over. It is called just before a
            commit.
    """

    def __init__(
        self,
        repository: Repository,
        writer: Writer,
        clock: Clock,
        check_lease: Callable[[], None] = lambda: None,
    ) -> None:
        self.repository = repository
        self._writer = writer
        self._clock = clock
        self._check_lease = check_lease

    def begin(
        self,
        *,
        step: int,
        root: str,
        source: str,
        nonce: str,
        world_size: int,
        keep: Keep,
        loaded_root: str,
        base: CommitEntry | None = None,
        differences: tuple[str, ...] = (),
    ) -> LiveJournal:
        """Open a generation, which fences all older writers, and return its journal.

        Args:
            step: The step that it continues from.
            root: The state root of that step, or "" for a fresh start.
            source: "fresh", "memory" or "disk".
            nonce: A new random name for the generation.
            world_size: The number of ranks.
            keep: The retention rules to record.
            loaded_root: The root of the state that was loaded, or "" if none was.
            base: The checkpoint that it continues from, if any.
            differences: How the environment differs from the stored one.

        Raises:
            Transient: The base is no longer valid. Choose it again.
        """
        repository = self.repository
        generation = repository.open_generation(
            base_step=step,
            base_root=root,
            source=source,
            nonce=nonce,
            world_size=world_size,
            writer=self._writer,
            clock=self._clock,
        )
        journal = LiveJournal(repository.tier, repository.lineage, generation)
        begin = BeginRecord(
            generation=generation.number,
            base_step=step,
            source=source,
            loaded_root=loaded_root,
            world_size=world_size,
            time_s=self._clock.monotonic(),
            differences=differences,
            loss=UNSET if base is None or is_exact(base) else base.loss,
        )
        journal.add([begin, *event_of(keep, step, repository.facts)])
        return journal

    def plan(
        self,
        generation: Generation,
        step: int,
        holdings: Sequence[Holdings] = (),
        *,
        milestone: bool = False,
        early: bool = False,
        full_every: FullEvery | None = None,
        tiled: bool = False,
    ) -> Ticket:
        """Decide who writes what, and return the ticket for all nodes.

        Args:
            generation: The generation of the snapshot.
            step: Its step.
            holdings: What each node holds, in node order. A single node may omit it.
            milestone: Never remove this checkpoint.
            early: The snapshot is from before the step's evaluation or save.
            full_every: Store deltas between full checkpoints at this interval.
            tiled: Split shards by columns too, so that a load on another mesh reads little extra.

        Raises:
            CheckFailed: The shards of a tensor do not tile it.
        """
        return Ticket(
            log_head=self.repository.log.head,
            generation=generation,
            step=step,
            milestone=milestone,
            placement=_encoded_placement(tuple(holdings)) if len(holdings) > 1 or tiled else b"",
            encoding=(full_every or FullEvery()).encoding(
                self.repository.visible(), step, self._clock.utc(), milestone=milestone
            ),
            tiled=tiled,
            early=early,
        )

    def commit(
        self,
        ticket: Ticket,
        receipts: Sequence[Receipt],
        journal: LiveJournal,
        *,
        extra: Sequence[Part] = (),
        failpoint_name: str = "saving.before_commit",
    ) -> CommitEntry:
        """Write the index, the journal and the log entry, in that order.

        The checkpoint is durable and visible on return.

        Args:
            ticket: The ticket that the nodes wrote with.
            receipts: Their receipts, in node order.
            journal: The journal of the ticket's generation.
            extra: Small logical pieces to store beside the index. The ticket must have a placement.
            failpoint_name: The failpoint to pass just before the log entry.

        Raises:
            SaveFailed: The receipts are not those of all ranks for this ticket.
            Fenced: Another writer has taken over.
            Transient: A file that a node needs was withdrawn or lost. Write the snapshot again.
        """
        commit = None
        try:
            commit = self._commit(ticket, receipts, journal, extra, failpoint_name)
            return commit
        finally:
            committed = set() if commit is None else set(commit.manifests)
            self.abandon(one for one in receipts if one.manifest not in committed)

    def abandon(self, receipts: Iterable[Receipt]) -> None:
        """Give up a save. Its files are collected after the next commit."""
        for receipt in receipts:
            self.repository.abandon(receipt.manifest, receipt.packs)

    def _commit(
        self,
        ticket: Ticket,
        receipts: Sequence[Receipt],
        journal: LiveJournal,
        extra: Sequence[Part],
        name: str,
    ) -> CommitEntry:
        generation = ticket.generation
        rank_roots = _rank_roots(ticket, receipts)
        whose = Share(
            ticket.step, generation.number, generation.nonce, len(receipts), generation.world_size
        )
        needs = {receipt.manifest: receipt.packs for receipt in receipts}
        root = receipts[0].state_root
        if ticket.placement:
            index = self._index(Placement.decode(ticket.placement), receipts, extra)
            needs[self.repository.write_index(whose, index, extra)] = {}
            root = root_of(index)
        head, num_lines = journal.mark(
            root_record(ticket.step, root, rank_roots, early=ticket.early)
        )
        journal.sync()
        failpoint(name)
        self._check_lease()
        pieces = [
            *(part.piece for part in extra),
            *(stored.piece for receipt in receipts for stored in receipt.pieces),
        ]
        entry = CommitEntry(
            step=ticket.step,
            generation=generation.number,
            kind=kind_of(pieces, has_deltas=any(receipt.has_deltas for receipt in receipts)),
            milestone=ticket.milestone,
            manifests=tuple(needs),
            state_root=root,
            size_bytes=sum(receipt.size_bytes for receipt in receipts)
            + sum(part.size_bytes for part in extra),
            journal_head=head,
            journal_lines=num_lines,
            time=self._clock.utc(),
            indexed=True if ticket.placement else UNSET,
            early=ticket.early or UNSET,
        )
        return self.repository.publish(entry, whose, needs, writer=self._writer, clock=self._clock)

    def _index(
        self, placement: Placement, receipts: Sequence[Receipt], extra: Sequence[Part]
    ) -> CheckpointIndex:
        own = [
            StoredPiece(
                piece=part.piece, size_bytes=part.size_bytes, digest=digest(part.data), extents=()
            )
            for part in extra
        ]
        by_node: list[Sequence[StoredPiece]] = [*(receipt.pieces for receipt in receipts), own]
        pieces = [
            (stored, on_node(stored.piece.shape, node))
            for node, of_node in enumerate(by_node)
            for stored in of_node
        ]
        pieces += self._sharded(placement, receipts, {stored.piece.pointer for stored, _ in pieces})
        packs: dict[str, int] = {}
        for receipt in receipts:
            packs |= {pack: max(end, packs.get(pack, 0)) for pack, end in receipt.packs.items()}
        return make_index(
            sorted(pieces, key=lambda pair: pair[0].piece.pointer),
            (receipt.ranks for receipt in receipts),
            packs,
        )

    def _sharded(
        self, placement: Placement, receipts: Sequence[Receipt], unsharded: set[str]
    ) -> list[tuple[StoredPiece, Layout]]:
        """Join the nodes' leaf digests into tensor digests.

        Leaves that no node could hash are read from storage.
        """
        tensors = [
            (piece, placement.layouts[layout])
            for piece, layout in placement.pieces
            if piece.pointer not in unsharded
        ]
        leaves: dict[str, dict[int, bytes]] = {piece.pointer: {} for piece, _ in tensors}
        for receipt in receipts:
            for number, first, digests in receipt.leaves:
                leaves[placement.pieces[number][0].pointer][first] = digests

        def is_complete(piece: Piece) -> bool:
            return sum(map(len, leaves[piece.pointer].values())) // DIGEST_BYTES == -(
                -size_of(piece) // LEAF_BYTES
            )

        incomplete = (
            (piece.pointer, Tiling.stored(piece, layout))
            for piece, layout in tensors
            if not is_complete(piece)
        )
        missing = (
            (pointer, tiling, span)
            for pointer, tiling in incomplete
            for span in tiling.all_spans
            if span.start // LEAF_BYTES not in leaves[pointer]
        )
        tier = self.repository.tier
        storage = ShardReader(
            tier, lambda node: load_written(tier, receipts[node].manifest, "its receipt")
        )
        for pointer, first, digests in hash_spans(missing, storage.read_regions):
            leaves[pointer][first] = digests
        if wrong := [piece.pointer for piece, _ in tensors if not is_complete(piece)]:
            raise SaveFailed(f"the nodes' digests do not cover {wrong[0]} exactly once")
        return [
            (
                StoredPiece(
                    piece=piece,
                    size_bytes=size_of(piece),
                    digest=tensor_digest(leaves[piece.pointer].items()),
                    extents=(),
                ),
                layout,
            )
            for piece, layout in tensors
        ]


@lru_cache(1)
def _encoded_placement(holdings: tuple[Holdings, ...]) -> bytes:
    """Cache the last placement, because nodes usually hold what they held at the last save."""
    return place(holdings).encode()


def _rank_roots(ticket: Ticket, receipts: Sequence[Receipt]) -> tuple[str, ...]:
    """Return the roots in rank order.

    Raises SaveFailed unless the receipts form a consistent cut (I5).
    """
    for node, receipt in enumerate(receipts):
        name = paths.manifest_name(receipt.manifest.path)
        if name is None or (name.step, name.generation, name.node) != (
            ticket.step,
            ticket.generation.number,
            node,
        ):
            raise SaveFailed(
                f"{receipt.manifest.path} is not the manifest of node {node} for step {ticket.step}"
            )
    if len(receipts) > 1 and not ticket.placement:
        raise SaveFailed(
            f"step {ticket.step} was planned for one node, but {len(receipts)} wrote it"
        )
    roots = sorted(
        pair for receipt in receipts for pair in zip(receipt.ranks, receipt.rank_roots, strict=True)
    )
    if [rank for rank, _ in roots] != list(range(ticket.generation.world_size)):
        raise SaveFailed(
            f"only {len(dict(roots))} of {ticket.generation.world_size} ranks still have the "
            "snapshot, or one has it twice"
        )
    return tuple(root for _, root in roots)
