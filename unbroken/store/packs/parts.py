"""The inputs of a checkpoint write: *parts*, which are pieces with their bytes, and chunk sizes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from msgspec import Struct

from unbroken.core.journal.records import Piece
from unbroken.core.limits import CHUNK_BYTES, LEAF_BYTES, SMALL_PIECE_BYTES
from unbroken.store.packs.packs import ALIGN_BYTES


class Part(Struct, frozen=True):
    """A piece and its little-endian, contiguous bytes, which must not change during the write.

    If `ready` is set, it blocks until the bytes are available, or raises. Any thread may call it,
    and more than once. If `verify_to` is set too, the bytes are there already and `ready` only
    verifies them. `verify_to(end)` does that work for the first `end` bytes, so a writer calls it
    while they are in the CPU cache, and calls `ready` last.
    """

    piece: Piece
    data: memoryview
    ready: Callable[[], None] | None = None
    verify_to: Callable[[int], None] | None = None

    @property
    def size_bytes(self) -> int:
        data = self.data
        return data.nbytes if type(data) is memoryview else memoryview(data).nbytes

    def slice(self, start: int, end: int) -> Part:
        """Return the bytes [start, end) as a part."""
        data, verify_to = memoryview(self.data).cast("B")[start:end], self.verify_to
        return Part(
            self.piece,
            data,
            self.ready,
            None if verify_to is None else lambda size_bytes: verify_to(start + size_bytes),
        )


@dataclass(frozen=True)
class LatePart:
    """A part whose `size_bytes` bytes are produced on demand and dropped once written.

    `grain` overrides its chunk size.

    If the bytes are in memory already, but in several places, `segments` lists those in order.
    Writing them then needs no `read`.
    """

    piece: Piece
    size_bytes: int
    read: Callable[[], memoryview]
    grain: Grain | None = None
    segments: Sequence[Part] = ()

    @property
    def data(self) -> memoryview:
        """The bytes; rebuilt each time."""
        data = self.read()
        assert len(data) == self.size_bytes, (
            f"{self.piece.pointer}: {len(data)} bytes where {self.size_bytes} were announced"
        )
        return data


class Grain(NamedTuple):
    """The chunk sizes of a write.

    A large piece gets about `num` chunks of `least_bytes` to `most_bytes`, and small pieces share
    chunks of `shared_bytes`. `least_bytes` is a multiple of ALIGN_BYTES, and `most_bytes` a power
    of two.
    """

    least_bytes: int = CHUNK_BYTES
    most_bytes: int = CHUNK_BYTES
    num: int = 1
    shared_bytes: int = CHUNK_BYTES

    def own_bytes(self, size: int) -> int:
        """Return the chunk size for a piece of `size` bytes.

        It is `most_bytes` or a smaller power of two. If that would be too small, the piece is split
        into equal chunks of at least `least_bytes`. With FINE, 8 MiB become 32 chunks of 256 KiB,
        and 1 MiB becomes 8 chunks of 128 KiB.
        """
        # `size / num`, rounded up to a power of two.
        wanted = 1 << (-(-size // self.num) - 1).bit_length()
        if wanted > self.least_bytes or self.least_bytes == self.most_bytes:
            return min(self.most_bytes, max(self.least_bytes, wanted))
        equal = -(-size // max(1, size // self.least_bytes))
        return -(-equal // ALIGN_BYTES) * ALIGN_BYTES


FINE = Grain(30 * ALIGN_BYTES, LEAF_BYTES, 32, 2 * SMALL_PIECE_BYTES)
"""The chunk sizes for shards.

A rank on another mesh reads only some rows, and a chunk is the smallest unit that it can verify.
"""

LEAVES = Grain(LEAF_BYTES, LEAF_BYTES)
"""The chunk sizes for whole tensors of which ranks read some rows.

This is the smallest size that deltas and in-place reads allow.
"""


AnyPart = Part | LatePart


def segments_of(part: AnyPart) -> Sequence[Part]:
    """Return the buffers in memory that make up a part, or nothing if its bytes have to be
    produced.
    """
    return [part] if isinstance(part, Part) else part.segments


def bytes_of(part: AnyPart) -> memoryview:
    """Return a part's bytes once they are ready."""
    if isinstance(part, Part) and part.ready is not None:
        part.ready()
    return memoryview(part.data).cast("B")
