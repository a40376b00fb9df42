"""Cut a node's pieces into chunks and hash them, in one pass, as a checkpoint is written.

A large piece, such as a weight matrix, gets chunks of its own. Small pieces, such as step counts,
lie one after another in *shared* chunks, in pointer order. Each *leaf* of 1 MiB is hashed once, for
both the chunk's id and the piece's digest. Threads hash batches of chunks ahead of the caller, and
the result does not depend on their number. Only shared chunks, and those that span two buffers, are
copied in memory. Terms:

    part      A piece with its bytes, which may lie in several buffers (*segments*).
    grain     The chunk sizes to use.
    derived   Of a half-precision piece: it equals a float32 piece, its *master*, after rounding.
              It gets no chunks. Candidates are laid out *late*, when all masters have been seen.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from typing import NamedTuple

from msgspec import UNSET

from unbroken.core.codec.digest import digest, join_leaves, leaf_digest
from unbroken.core.journal.records import Derivation, Extent, Piece, StoredPiece
from unbroken.core.limits import LEAF_BYTES, MAX_PIECES, SMALL_PIECE_BYTES
from unbroken.core.ports import Buffer
from unbroken.core.tensors.ownership import leaf_digests
from unbroken.store.packs.derived import Copies
from unbroken.store.packs.packs import Chunk, ChunkPosition, chunk_leaves
from unbroken.store.packs.parts import AnyPart, Grain, LatePart, Part, bytes_of, segments_of
from unbroken.store.pipeline import side_by_side

BATCH_BYTES = 8 << 20
"""What one thread hashes at a time."""


def is_large(size_bytes: int) -> bool:
    """Return True if a piece of this size gets chunks of its own."""
    return size_bytes > SMALL_PIECE_BYTES


Look = Callable[[Piece, Buffer], str]
"""Returns a problem with a piece's elements, such as a NaN, or "".

Called in any thread, for each leaf while it is in the CPU cache for hashing.
"""

_Owned = tuple[int | None, AnyPart]
"""A rank and its part. The rank is None for a logical piece, which belongs to the whole job."""


class _Batch(NamedTuple):
    """Consecutive chunks of a large piece, each as the views that make it up.

    `source` names the master of a derived piece. `is_resident` is as in `Chunk`.
    """

    rank: int | None
    piece: Piece
    chunks: list[list[Part]]
    is_resident: bool
    source: Derivation | None


class _Hashed(NamedTuple):
    """A batch's chunks, not numbered yet, the digests of the piece's leaves in it, and the findings
    of `look`.
    """

    chunks: list[Chunk]
    leaves: list[bytes]
    faults: list[str]
    source: Derivation | None


class Layout:
    """Lays pieces out in chunks.

    Iterating yields each distinct chunk once, in order, and starts afresh each time. Afterwards,
    `pieces` has each piece's location, and `faults` the distinct problems that `look` has found.

    Args:
        logical, per_rank: The parts that belong to the whole job, and each rank's own.
        look: Inspects the bytes of the logical parts.
        derive: Look for derived pieces.
    """

    def __init__(
        self,
        logical: Sequence[AnyPart],
        per_rank: Mapping[int, Sequence[AnyPart]],
        look: Look | None = None,
        grain: Grain | None = None,
        *,
        derive: bool = False,
    ) -> None:
        self._grain = grain or Grain()
        self._look = look
        self._derive = derive
        self._copies: Copies | None = None
        self.size_bytes = sum(
            part.size_bytes for parts in (logical, *per_rank.values()) for part in parts
        )
        self._parts = list(_in_order(logical, per_rank))
        self._reset()

    def __iter__(self) -> Iterator[Chunk]:
        return self.chunks(threads=1)

    def chunks(self, threads: int) -> Generator[Chunk, None, None]:
        """Iterate, with this many threads hashing.

        With 1, a piece is read only after the chunks of the one before were taken.
        """
        self._reset()
        copies = self._copies = Copies(self._parts) if self._derive else None
        yield from self._lay_out(
            self._parts if copies is None else copies.early, threads, are_late=False
        )
        yield from self._lay_out([] if copies is None else copies.late, threads, are_late=True)
        # Finish verifying the buffers only at the end, because one buffer may be spread over
        # several parts. `bytes_of` raises if a buffer is corrupt.
        for _, part in self._parts:
            for segment in segments_of(part):
                if segment.verify_to is not None:
                    bytes_of(segment)
        yield from self._close_shared()

    def _reset(self) -> None:
        self.faults: dict[str, None] = {}
        self.pieces: list[StoredPiece] = []
        self.num_chunks = 0
        self._numbers: dict[str, int] = {}
        self._shared = bytearray()
        self._sharing: list[tuple[int | None, Piece, int, int, str]] = []

    def _lay_out(self, parts: Sequence[_Owned], threads: int, *, are_late: bool) -> Iterator[Chunk]:
        large = (owned for owned in parts if is_large(owned[1].size_bytes))
        with (
            closing(side_by_side(large, _made_ready, threads)) as ready,
            closing(side_by_side(self._batches(ready, are_late), self._hash, threads)) as hashed,
        ):
            for rank, part in parts:
                if is_large(part.size_bytes):
                    yield from self._own_chunks(rank, part, hashed)
                else:
                    yield from self._share_chunk(rank, part, are_late)

    def _batches(self, parts: Iterable[_Owned], are_late: bool) -> Iterator[_Batch]:
        for rank, part in parts:
            views, source = self._read(rank, part, are_late)
            grain = (part.grain if isinstance(part, LatePart) else None) or self._grain
            size = LEAF_BYTES if source else grain.own_bytes(part.size_bytes)
            # If chunks end inside leaves, one thread must have the whole piece. Such a piece is
            # small.
            num = max(1, BATCH_BYTES // size) if size % LEAF_BYTES == 0 else None
            chunks = _cut(views, size)
            while batch := list(itertools.islice(chunks, num)):
                yield _Batch(rank, part.piece, batch, bool(segments_of(part)), source)

    def _read(
        self, rank: int | None, part: AnyPart, is_late: bool
    ) -> tuple[Sequence[Part], Derivation | None]:
        """Return the buffers that hold a part's bytes, which may not be verified yet, and its
        master if it is derived.
        """
        views = segments_of(part) or [Part(part.piece, bytes_of(part))]
        copies = self._copies
        if copies is None or not (is_late or copies.wants(rank, part.piece)):
            return views, None
        data = bytes_of(views[0] if len(views) == 1 else part)
        if is_late:
            return views, copies.source(rank, part.piece, data)
        copies.look(rank, part, data)
        return views, None

    def _hash(self, batch: _Batch) -> _Hashed:
        """Hash and inspect a batch. Runs in any thread, so it must not modify the layout."""
        hashed = _Hashed([], [], [], batch.source)
        for views in batch.chunks:
            for view in views:
                if view.verify_to is not None:
                    view.verify_to(view.size_bytes)
            data = _joined([view.data for view in views])
            leaves = []
            for at in range(0, len(data), LEAF_BYTES):
                leaf = data[at : at + LEAF_BYTES]
                hashed.faults.extend(self._inspect(batch.rank, batch.piece, leaf))
                leaves.append(leaf_digest(leaf))
            hashed.chunks.append(
                Chunk(
                    -1, join_leaves(leaves), data, is_resident=batch.is_resident and len(views) == 1
                )
            )
            hashed.leaves.extend(leaves)
        # If a chunk ends inside a leaf, the chunks' leaves are not the piece's, so hash again.
        if any(len(chunk.data) % LEAF_BYTES for chunk in hashed.chunks[:-1]):
            hashed.leaves[:] = leaf_digests(memoryview(chunk.data) for chunk in hashed.chunks)
        return hashed

    def _own_chunks(
        self, rank: int | None, part: AnyPart, batches: Iterator[_Hashed]
    ) -> Iterator[Chunk]:
        extents: list[Extent] = []
        leaves: list[bytes] = []
        left_bytes, source = part.size_bytes, None
        while left_bytes:
            chunks, found, faults, source = next(batches)
            leaves += found
            self.faults |= dict.fromkeys(faults)
            left_bytes -= sum(len(chunk.data) for chunk in chunks)
            if source:
                continue
            for chunk in chunks:
                number = yield from self._numbered(
                    chunk._replace(place=ChunkPosition(rank, part.piece, len(extents)))
                )
                extents.append(Extent(number, 0, len(chunk.data)))
        self._add(
            rank, part.piece, part.size_bytes, join_leaves(leaves), tuple(extents), source=source
        )

    def _share_chunk(self, rank: int | None, part: AnyPart, is_late: bool) -> Iterator[Chunk]:
        views, source = self._read(rank, part, is_late)
        data = bytes_of(views[0]) if len(views) == 1 else _joined(list(map(bytes_of, views)))
        if len(data) and (faults := self._inspect(rank, part.piece, data)):
            self.faults |= dict.fromkeys(faults)
        if source or not len(data):
            self._add(rank, part.piece, len(data), digest(data), (), source=source)
            return
        if len(self._shared) + len(data) > self._grain.shared_bytes:
            yield from self._close_shared()
        self._sharing.append((rank, part.piece, len(self._shared), len(data), digest(data)))
        self._shared += data

    def _inspect(self, rank: int | None, piece: Piece, data: memoryview) -> list[str]:
        """Return what `look` finds.

        Derived pieces are inspected too, because what was finite may be too large for fewer bits.
        """
        fault = self._look(piece, data) if self._look is not None and rank is None else ""
        return [fault] if fault else []

    def _close_shared(self) -> Iterator[Chunk]:
        if not self._sharing:
            return
        data = bytes(self._shared)
        number = yield from self._numbered(Chunk(-1, join_leaves(chunk_leaves(data)), data))
        for rank, piece, offset, size, value in self._sharing:
            self._add(rank, piece, size, value, (Extent(number, offset, size),))
        self._shared.clear()
        self._sharing.clear()

    def _numbered(self, chunk: Chunk) -> Generator[Chunk, None, int]:
        """Yield the chunk with its number, unless an equal one came before. Returns the number."""
        if chunk.id not in self._numbers:
            self._numbers[chunk.id] = self.num_chunks
            self.num_chunks += 1
            yield chunk._replace(number=self._numbers[chunk.id])
        return self._numbers[chunk.id]

    def _add(
        self,
        rank: int | None,
        piece: Piece,
        size: int,
        value: str,
        extents: tuple[Extent, ...],
        *,
        source: Derivation | None = None,
    ) -> None:
        self.pieces.append(
            StoredPiece(
                piece=piece,
                rank=rank,
                size_bytes=size,
                digest=value,
                extents=extents,
                derived_from=source or UNSET,
            )
        )


def _made_ready(owned: _Owned) -> _Owned:
    """Wait for those of a part's buffers that are still being filled."""
    for segment in segments_of(owned[1]):
        if segment.verify_to is None:
            bytes_of(segment)
    return owned


def _cut(views: Iterable[Part], size: int) -> Iterator[list[Part]]:
    """Cut the concatenation of buffers into chunks of `size` bytes, each as a list of views.

    The last may be shorter.
    """
    chunk: list[Part] = []
    room = size
    for view in views:
        at = 0
        while at < view.size_bytes:
            chunk.append(view.slice(at, at + room))
            at, room = at + chunk[-1].size_bytes, room - chunk[-1].size_bytes
            if not room:
                yield chunk
                chunk, room = [], size
    if chunk:
        yield chunk


def _joined(views: Sequence[memoryview]) -> memoryview:
    return views[0] if len(views) == 1 else memoryview(b"".join(views))


def _in_order(
    logical: Sequence[AnyPart], per_rank: Mapping[int, Sequence[AnyPart]]
) -> Iterator[tuple[int | None, AnyPart]]:
    groups: list[tuple[int | None, Sequence[AnyPart]]] = [
        (None, logical),
        *sorted(per_rank.items()),
    ]
    num_pieces = sum(len(parts) for _, parts in groups)
    if num_pieces > MAX_PIECES:
        raise ValueError(
            f"{num_pieces} pieces in one checkpoint; at most {MAX_PIECES}: put small values into "
            "one array"
        )
    for rank, parts in groups:
        scope = "logical" if rank is None else "rank"
        before = None
        for part in sorted(parts, key=lambda part: part.piece.pointer):
            assert part.piece.scope == scope, (
                f"{part.piece.pointer}: scope {part.piece.scope!r} among the {scope} pieces"
            )
            assert part.piece.pointer != before, f"{part.piece.pointer}: two pieces of this name"
            before = part.piece.pointer
            yield rank, part
