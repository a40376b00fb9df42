"""Verified range reads of one node's part of a memory snapshot.

A restore reads from `Source` objects, so it need not know where the bytes are. `MemorySource` has
them in this process, and `PeerSource` of `transfer.py` asks another node.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from typing import NamedTuple, Protocol

from unbroken.core.errors import Damaged
from unbroken.core.journal.records import Piece
from unbroken.core.ports import Buffer
from unbroken.core.protocol.messages import PieceToFetch
from unbroken.core.readable.amounts import abbreviate
from unbroken.core.tensors.boxes import Box
from unbroken.core.tensors.ownership import Layout, ShardMap, shard_key
from unbroken.snapshot.node_snapshot import NodeSnapshot, Staged


class Key(NamedTuple):
    """Names a box of a logical piece, or of a piece that belongs to `rank` alone."""

    pointer: str
    box: Box
    rank: int | None = None

    @classmethod
    def of(cls, piece: Piece, rank: int) -> Key:
        return cls(*shard_key(piece), rank if piece.scope == "rank" else None)


class Entry(NamedTuple):
    """The description and the hashes of a staged piece, without its bytes."""

    rank: int
    piece: Piece
    size_bytes: int
    checksum: bytes
    fingerprint: bytes

    @property
    def key(self) -> Key:
        return Key.of(self.piece, self.rank)

    def to_fetch(self) -> PieceToFetch:
        """Describe the piece for a node's agent."""
        return PieceToFetch(*self.key, self.size_bytes, self.checksum)

    def staged(self, data: memoryview) -> Staged:
        """Return the piece with these bytes, unverified."""
        return Staged(
            self.rank, self.piece, data.toreadonly(), self.checksum, self.fingerprint, None
        )


class Source(Protocol):
    """One node's part of a snapshot.

    The methods raise Damaged if it is corrupt, gone or unreachable.
    """

    ranks: tuple[int, ...]
    layout_id: str
    """Equal for sources with the same layout, or "" if it is not known."""

    def layout(self, like: Layout | None = None) -> Layout:
        """Return the logical pieces.

        Their names are not transferred if they are those of `like`.
        """

    def entries(self, rank: int | None = None) -> list[Entry]:
        """List one rank's own pieces, or by default all pieces."""

    def read(self, key: Key, start: int = 0, end: int = sys.maxsize) -> Buffer:
        """Return the verified bytes [start, end) of a box."""

    def read_all(self, entries: Sequence[Entry]) -> Iterator[memoryview]:
        """Yield the verified bytes of whole pieces, in order."""


class MemorySource:
    """A `Source` in this process: mapped slots, or the copy of a peer's. It is thread-safe.

    Attributes:
        original: For the copy of a peer's part, all pieces that the peer has listed. The copy
            itself omits the pieces that have replicas.
    """

    layout_id = ""
    original: Sequence[Entry] = ()

    def __init__(
        self,
        ranks: tuple[int, ...],
        staged: Iterable[Staged],
        is_intact: Callable[[], bool] = lambda: True,
    ) -> None:
        self.ranks = ranks
        self.staged = {Key.of(one.piece, one.rank): one for one in staged}
        self.is_intact = is_intact
        self._verified: set[Key] = set()

    @classmethod
    def of(cls, snapshot: NodeSnapshot) -> MemorySource:
        """Wrap a node's slots. Raises Diverged if the replicas in them differ."""
        if found := snapshot.diverged():
            raise Diverged(snapshot.step, found)
        staged = [
            *snapshot.shared(),
            *(one for rank in snapshot.ranks for one in snapshot.own(rank)),
        ]
        return cls(snapshot.ranks, staged, lambda: snapshot.is_intact)

    def layout(self, like: Layout | None = None) -> Layout:
        return self._layout

    def entries(self, rank: int | None = None) -> list[Entry]:
        found = (one for key, one in self.staged.items() if rank in (None, key.rank))
        return [
            Entry(one.rank, one.piece, len(one.data), one.checksum, one.fingerprint)
            for one in found
        ]

    def read(
        self, key: Key, start: int = 0, end: int = sys.maxsize, verified: set[Key] | None = None
    ) -> memoryview:
        """Return a view of a box, which may span several shards.

        `verified` remembers the pieces that were checked for this reader.
        """
        verified = self._verified if verified is None else verified
        if key in self.staged:
            if key not in verified:
                self.staged[key].verify()
                verified.add(key)
            return self.staged[key].data[start:end]
        try:
            tiling = self._shards.tilings[key.pointer]
            return tiling.assemble(
                [key.box],
                lambda box, first, last: self.read(Key(key.pointer, box), first, last, verified),
            )[start:end]
        except (KeyError, IndexError, ValueError):
            raise Damaged(
                name_of(self.ranks), f"does not hold {key.pointer[:200]} at {list(key.box.offsets)}"
            ) from None

    def read_all(self, entries: Sequence[Entry]) -> Iterator[memoryview]:
        return (self.read(entry.key) for entry in entries)

    @cached_property
    def _layout(self) -> Layout:
        return Layout.of(one.piece for one in self.staged.values())

    @cached_property
    def _shards(self) -> ShardMap:
        return ShardMap({0: self._layout}, complete=False)


class Diverged(Damaged):
    """Replicas of a piece differ.

    `ranks` names, by pointer, the ranks that disagree with the first replica.
    """

    def __init__(self, step: int, ranks: dict[str, list[int]]) -> None:
        found = first_few(
            [f"{pointer} (ranks {', '.join(map(str, odd))})" for pointer, odd in ranks.items()]
        )
        super().__init__("memory slots", f"replicas have diverged at step {step}: {found}")


def name_of(ranks: Sequence[int]) -> str:
    """Name a node's part of a snapshot in an error."""
    return (
        f"memory snapshot of rank {ranks[0]}"
        if len(ranks) == 1
        else f"memory snapshot of ranks {ranks[0]}-{ranks[-1]}"
    )


def first_few(found: Sequence[str], limit: int = 8) -> str:
    """Join the first findings, and count the rest."""
    return abbreviate(found, limit, "; ")
