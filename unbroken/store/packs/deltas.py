"""Compress a checkpoint's chunks, and store them as lossless deltas, when `full_every` is set.

With `full_every="100 steps"` and a checkpoint every 20, step 100 is stored in full. Step 120 stores
each chunk as a *delta* from its *base*, the same range of the same piece in the previous visible
checkpoint. Step 140 builds on step 120, and so on. Such a *chain* ends at the next full checkpoint.

The base comes from storage, or from the memory that it was written from (`Remembered`). A base in
memory is copied and hashed, because workers can overwrite its slot at any time, and holding the
slot would block snapshots. That costs 0.14 s per GB, and memory for three more chunks.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import NamedTuple

from unbroken.compat.python import parse_time
from unbroken.core.codec.digest import join_leaves
from unbroken.core.codec.items import ITEM_BYTES
from unbroken.core.codec.planes import NEEDS_BASE, Room, choose, encode_as
from unbroken.core.errors import Damaged, StoreError
from unbroken.core.journal.records import CommitEntry, Manifest, StoredPiece
from unbroken.core.limits import CHUNK_BYTES
from unbroken.core.ports import Tier
from unbroken.store.logs.log import Key
from unbroken.store.packs.chains import Located, locate
from unbroken.store.packs.loading import Chunks
from unbroken.store.packs.packs import Chunk, ChunkPosition, chunk_leaves

MAX_DEPTH = 8
"""Default limit on a delta chain. Reading its last chunk reads all of them."""


def is_full_due(
    commits: Sequence[CommitEntry],
    step: int,
    now: str,
    every_steps: int | None,
    every_s: float | None,
) -> bool:
    """Return True if this step must be stored in full, and not as deltas.

    That is so if there is no full checkpoint, if a multiple of `every_steps` has passed since the
    newest one, or if that one is `every_s` older than `now` (UTC). Only the log is consulted, so
    restarts do not matter.
    """
    last = next(
        (commit for commit in reversed(commits) if commit.kind in ("full", "sharded")), None
    )
    if last is None:
        return True
    if every_steps is not None and step // every_steps > last.step // every_steps:
        return True
    try:
        age_s = (parse_time(now) - parse_time(last.time)).total_seconds()
    except ValueError:  # older versions recorded no time
        return every_s is not None
    return every_s is not None and age_s >= every_s


def number_bytes(dtype: str) -> int:
    """Return the bytes per number, which the codec needs. A complex element has two numbers."""
    return min(8, ITEM_BYTES.get(dtype, 1)) // (2 if dtype.startswith("complex") else 1)


@dataclass(frozen=True)
class Encoding:
    """Compression settings: the longest delta chain (0 for no deltas) and the zstd level."""

    max_depth: int = MAX_DEPTH
    level: int = 1

    def __post_init__(self) -> None:
        if not 0 <= self.max_depth <= 32 or not 1 <= self.level <= 19:
            raise ValueError(
                f"Encoding(max_depth={self.max_depth}, level={self.level}): 0 to 32, and 1 to 19"
            )


@dataclass(frozen=True)
class FullEvery:
    """The longest interval between full checkpoints.

    With neither field set, checkpoints are stored unencoded.
    """

    steps: int | None = None
    seconds: float | None = None

    def encoding(
        self, commits: Sequence[CommitEntry], step: int, now: str, *, milestone: bool
    ) -> Encoding | None:
        """Choose the encoding of this step, or None for raw. Milestones are always full."""
        if self.steps is None and self.seconds is None:
            return None
        is_full = milestone or is_full_due(commits, step, now, self.steps, self.seconds)
        return Encoding(max_depth=0 if is_full else MAX_DEPTH)


@dataclass(frozen=True)
class Remembered:
    """Views of the memory from which checkpoint `key` was written, by rank and pointer.

    They save reading the delta bases from storage, but may be overwritten at any time.

    `is_there` reports whether the memory should still be intact. `altered` collects the pieces that
    failed verification nevertheless.
    """

    key: Key
    pieces: Mapping[tuple[int | None, str], memoryview]
    is_there: Callable[[], bool]
    altered: set[str] = field(default_factory=set)


class _Old(NamedTuple):
    """A piece of the previous checkpoint: its chunk indices, and each chunk's offset in it."""

    stored: StoredPiece
    numbers: list[int]
    starts: list[int]
    chunks: Chunks
    located: tuple[Located, ...]


class Encoder:
    """Encodes one write against the checkpoint `key`, whose manifests are `bases`.

    Unreadable bases are not used.

    A `remembered` base is copied and then verified, so concurrent changes cannot enter a chain. On
    a mismatch it is read from storage. If `is_parallel`, several threads may encode at once.
    """

    is_parallel = True

    def __init__(
        self,
        encoding: Encoding,
        tier: Tier,
        key: Key,
        bases: Sequence[Manifest],
        remembered: Remembered | None = None,
    ) -> None:
        self.key = key
        self._encoding = encoding
        self._room = Room()
        self._remembered = remembered if remembered is not None and remembered.key == key else None
        self._olds: dict[tuple[int | None, str], _Old] = {}
        if not encoding.max_depth:
            return
        for manifest in bases:
            chunks, located = Chunks(tier, manifest), locate(manifest.chunks)
            for stored in manifest.pieces:
                numbers = [extent.chunk for extent in stored.extents]
                # Only a large piece that fills its chunks alone can serve as a base.
                if stored.size_bytes > CHUNK_BYTES // 64 and all(
                    e.length == manifest.chunks[e.chunk].raw_bytes for e in stored.extents
                ):
                    name = stored.rank, stored.piece.pointer
                    starts = [0, *accumulate(extent.length for extent in stored.extents)]
                    self._olds[name] = _Old(stored, numbers, starts, chunks, located)

    def __call__(self, chunk: Chunk) -> tuple[Chunk, Located | None]:
        """Return the encoded chunk and its delta base."""
        place = chunk.place
        width = 1 if place is None else number_bytes(place.piece.dtype)
        base = None if place is None else self._base(place)
        # Choose from unverified bytes, so that the base is verified only if it is used.
        codec = choose(chunk.data, width, None if base is None else base.look())
        data = base.exact() if base is not None and codec in NEEDS_BASE else None
        if data is None and codec in NEEDS_BASE:
            codec = choose(chunk.data, width)
        encoded = encode_as(
            codec, chunk.data, width, data, level=self._encoding.level, room=self._room
        )
        if not encoded.codec:
            return chunk, None
        located = base.located if base is not None and encoded.codec in NEEDS_BASE else None
        return chunk._replace(codec=encoded.codec, stored=encoded.data), located

    def base(self, place: ChunkPosition) -> tuple[Located, memoryview] | tuple[None, None]:
        """Return the previous checkpoint's chunk at the same position and its bytes, or None.

        The next call overwrites the bytes.
        """
        found = self._base(place)
        data = None if found is None else found.exact()
        return (None, None) if found is None or data is None else (found.located, data)

    def _base(self, place: ChunkPosition) -> _Base | None:
        old = self._olds.get((place.rank, place.piece.pointer))
        if old is None or place.nth >= len(old.numbers):
            return None
        if (old.stored.piece.dtype, old.stored.piece.shape) != (
            place.piece.dtype,
            place.piece.shape,
        ):
            return None
        base = _Base(old, place.nth, self._remembered, self._room)
        return base if base.located.depth < self._encoding.max_depth else None


class _Base:
    """A chunk of the previous checkpoint that serves as a delta base."""

    def __init__(self, old: _Old, nth: int, remembered: Remembered | None, room: Room) -> None:
        self.number = old.numbers[nth]
        self.located = old.located[self.number]
        self._chunks = old.chunks
        self._room = room
        self._name = old.stored.rank, old.stored.piece.pointer
        self._remembered = remembered
        self._place = slice(old.starts[nth], old.starts[nth + 1])
        self._size_bytes = old.stored.size_bytes
        self._read: memoryview | None = None

    def look(self) -> memoryview | None:
        """Return unverified bytes, suitable only for choosing a codec, or None."""
        return self._in_memory() or self._from_store()

    def exact(self) -> memoryview | None:
        """Return a private, verified copy of the base, or None."""
        return self._read or self._copied() or self._from_store()

    def _in_memory(self) -> memoryview | None:
        """Return the unverified in-memory bytes."""
        if self._remembered is None or not self._remembered.is_there():
            return None
        piece = self._remembered.pieces.get(self._name)
        return piece[self._place] if piece is not None and len(piece) == self._size_bytes else None

    def _copied(self) -> memoryview | None:
        found = self._in_memory()
        if found is None or self._remembered is None:
            return None
        copy = self._room.take("base", len(found))
        copy[:] = found
        if join_leaves(chunk_leaves(copy)) == self.located.ref.id:
            return copy
        if self._remembered.is_there():  # otherwise the slot was reused, which is no fault
            self._remembered.altered.add(self._name[1])
        return None

    def _from_store(self) -> memoryview | None:
        target = self._room.take("base", self.located.ref.raw_bytes)
        try:
            self._chunks.into(self.number, target)
        except (Damaged, StoreError, FileNotFoundError):
            # The new chunk is then stored in full. A reader of the base gets the error.
            return None
        self._read = target
        return target
