"""Assign the bytes of pieces to chunks in one pass, copying at most one shared chunk.

A piece above SMALL_PIECE_BYTES is cut into chunks of CHUNK_BYTES of its own; smaller ones lie one after another, in pointer order, in
shared chunks. Leaves are hashed once and serve the chunk's id as well as the piece's digest.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Mapping, Sequence

from unbroken.core.codec.digest import digest, join_leaves, leaf_digest
from unbroken.core.limits import LEAF_BYTES, MAX_PIECES, SMALL_PIECE_BYTES
from unbroken.core.ports import Buffer
from unbroken.core.records import Derivation, Extent, Piece, StoredPiece
from unbroken.store.packs.derived import Copies
from unbroken.store.packs.packs import Chunk, Place, chunk_leaves
from unbroken.store.packs.parts import AnyPart, Grain, LatePart, bytes_of

_MANY_CHUNKS = 1000
"""Above this many chunks, averaging less than a leaf, pack footers are compressed."""


def is_large(size_bytes: int) -> bool:
    """Return True if a piece of this size gets chunks of its own."""
    return size_bytes > SMALL_PIECE_BYTES


Look = Callable[[Piece, Buffer], str]
"""Returns a problem with a piece's elements, or "". Called for each leaf while it is in the CPU cache for hashing."""


class Layout:
    """Lays pieces out in chunks. Iterating yields each distinct chunk once, in order.

    Afterwards, `pieces` has each piece's location and `faults` the distinct findings of `look`. `is_fine` is True if the chunk tables are
    large. With `derive`, exact half-precision copies of float32 pieces get no chunks.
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
        self.faults: dict[str, None] = {}
        self._look = look
        self.pieces: list[StoredPiece] = []
        self.num_chunks = 0
        self.size_bytes = sum(part.size_bytes for parts in (logical, *per_rank.values()) for part in parts)
        self._parts = list(_in_order(logical, per_rank))
        many = sum(-(-part.size_bytes // self._grain.own_bytes(part.size_bytes)) for _, part in self._parts if is_large(part.size_bytes))
        self.is_fine = many > _MANY_CHUNKS and self.size_bytes < many * LEAF_BYTES
        self._copies = Copies(self._parts) if derive else None
        self._numbers: dict[str, int] = {}
        self._shared = bytearray()
        self._sharing: list[tuple[int | None, Piece, int, int, str]] = []

    def __iter__(self) -> Iterator[Chunk]:
        copies = self._copies
        for rank, part in self._parts if copies is None else copies.early:
            data = bytes_of(part)
            yield from self._chunks(rank, part, data)
            if copies is not None:
                copies.look(rank, part, data)
        for rank, part in () if copies is None else copies.late:
            data = bytes_of(part)
            source = copies.source(rank, part.piece, data) if copies is not None else None
            if source is None:
                yield from self._chunks(rank, part, data)
            else:
                self._derive(rank, part.piece, data, source)
        yield from self._close_shared()

    def _chunks(self, rank: int | None, part: AnyPart, data: memoryview) -> Iterator[Chunk]:
        piece = part.piece
        if len(data) == 0:
            self._add(rank, piece, 0, digest(b""), ())
        elif is_large(len(data)):
            yield from self._own_chunks(rank, piece, data, (part.grain if isinstance(part, LatePart) else None) or self._grain)
        else:
            if len(self._shared) + len(data) > self._grain.shared_bytes:
                yield from self._close_shared()
            self._inspect(rank, piece, data)
            self._sharing.append((rank, piece, len(self._shared), len(data), digest(data)))
            self._shared += data

    def _derive(self, rank: int | None, piece: Piece, data: memoryview, source: Derivation) -> None:
        leaves = []
        for at in range(0, len(data), LEAF_BYTES):
            leaf = data[at : at + LEAF_BYTES]
            self._inspect(rank, piece, leaf)  # what was finite may be too large for fewer bits
            leaves.append(leaf_digest(leaf))
        self.pieces.append(
            StoredPiece(piece=piece, rank=rank, size_bytes=len(data), digest=join_leaves(leaves), extents=(), derived_from=source)
        )

    def _own_chunks(self, rank: int | None, piece: Piece, data: memoryview, grain: Grain) -> Iterator[Chunk]:
        extents, leaves = [], []
        size = grain.own_bytes(len(data))
        for start in range(0, len(data), size):
            view = data[start : start + size]
            of_chunk = []
            for at in range(0, len(view), LEAF_BYTES):
                leaf = view[at : at + LEAF_BYTES]
                self._inspect(rank, piece, leaf)
                of_chunk.append(leaf_digest(leaf))
            number = yield from self._chunk(join_leaves(of_chunk), view, Place(rank, piece, start // size))
            extents.append(Extent(number, 0, len(view)))
            leaves += of_chunk
        value = join_leaves(leaves) if size % LEAF_BYTES == 0 or len(extents) == 1 else digest(data)
        self._add(rank, piece, len(data), value, tuple(extents))

    def _inspect(self, rank: int | None, piece: Piece, data: memoryview) -> None:
        if self._look is not None and rank is None and (fault := self._look(piece, data)):
            self.faults[fault] = None

    def _close_shared(self) -> Iterator[Chunk]:
        if not self._sharing:
            return
        data = bytes(self._shared)
        number = yield from self._chunk(join_leaves(chunk_leaves(data)), data)
        for rank, piece, offset, size, value in self._sharing:
            self._add(rank, piece, size, value, (Extent(number, offset, size),))
        self._shared.clear()
        self._sharing.clear()

    def _chunk(self, chunk_id: str, data: Buffer, place: Place | None = None) -> Generator[Chunk, None, int]:
        if chunk_id not in self._numbers:
            self._numbers[chunk_id] = self.num_chunks
            self.num_chunks += 1
            yield Chunk(self._numbers[chunk_id], chunk_id, data, place)
        return self._numbers[chunk_id]

    def _add(self, rank: int | None, piece: Piece, size: int, value: str, extents: tuple[Extent, ...]) -> None:
        self.pieces.append(StoredPiece(piece=piece, rank=rank, size_bytes=size, digest=value, extents=extents))


def _in_order(logical: Sequence[AnyPart], per_rank: Mapping[int, Sequence[AnyPart]]) -> Iterator[tuple[int | None, AnyPart]]:
    groups: list[tuple[int | None, Sequence[AnyPart]]] = [(None, logical), *sorted(per_rank.items())]
    num_pieces = sum(len(parts) for _, parts in groups)
    if num_pieces > MAX_PIECES:
        raise ValueError(f"{num_pieces} pieces in one checkpoint; at most {MAX_PIECES}: put small values into one array")
    for rank, parts in groups:
        scope = "logical" if rank is None else "rank"
        before = None
        for part in sorted(parts, key=lambda part: part.piece.pointer):
            assert part.piece.scope == scope, f"{part.piece.pointer}: scope {part.piece.scope!r} among the {scope} pieces"
            assert part.piece.pointer != before, f"{part.piece.pointer}: two pieces of this name"
            before = part.piece.pointer
            yield rank, part
