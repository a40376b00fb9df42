"""Fill a slot. Blocking, trailing and rescue copies all go through `SlotWriter`."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Mapping, Sequence, Set
from itertools import compress, count, repeat
from operator import attrgetter, is_not, not_
from typing import Any, NamedTuple

import numpy as np
from xxhash import xxh3_128_digest

from unbroken.core.journal.records import Piece, SlotIndex
from unbroken.core.ports import failpoint
from unbroken.snapshot.capture.copying import Capture
from unbroken.snapshot.slots import Contents, Hashes, Slot, pack_hashes
from unbroken.state.flatten import Item
from unbroken.state.tensors import copied_values

_DATA = attrgetter("data")
_HASH = np.dtype("V16")


class Target(NamedTuple):
    """Where a piece goes: a file and an offset in it, and the same bytes as mapped memory."""

    fd: int
    offset: int
    memory: memoryview


class SlotWriter:
    """Writes one snapshot into one slot. Call `copy_small` or `capture`, and then `finish`.

    It marks the slot WRITING at once, and READY when it has the hashes of all pieces (I4).

    A writer that is dropped before then leaves a slot that nobody reads. Any thread may use it.

    Args:
        depends_on: The id of the slot that has the frozen tensors, or 0.
    """

    def __init__(self, slot: Slot, index: SlotIndex, depends_on: int = 0) -> None:
        self.slot = slot
        self.index = index
        self._data = slot.begin(index, depends_on)
        self._contents = Contents.of(index)
        self._data_offset = slot.data_offset
        self._is_small = [False] * len(index.pieces)
        self._small_checksums: list[bytes] = []

    def memory(self, piece: Piece) -> memoryview | None:
        """Return the memory where a piece goes, or None if the slot does not store it."""
        span = self._contents.spans.get(piece)
        return None if span is None else self._data[span]

    def target(self, piece: Piece) -> Target | None:
        """Like `memory`, with the position in the file."""
        memory = self.memory(piece)
        if memory is None:
            return None
        return Target(self.slot.fd, self._data_offset + self._contents.spans[piece].start, memory)

    def capture(
        self,
        items: Sequence[Item],
        known: Container[Piece] = (),
        *,
        unique: Set[Piece] = frozenset(),
        is_audited: bool = False,
        overlap: bool = False,
        copied: Callable[[], None] = lambda: None,
    ) -> Capture:
        """Begin to copy. The `known` pieces are in other slots, and are not read.

        See `Capture` for the options.
        """
        data = self._data
        spans = self._contents.spans
        unknown = [item for item in items if item.piece not in known]
        targets = {item.piece: data[spans[item.piece]] for item in unknown if item.piece in spans}
        return Capture(
            unknown, targets, unique=unique, is_audited=is_audited, overlap=overlap, copied=copied
        )

    def copy_small(self, items: Sequence[Item]) -> list[Item]:
        """Copy and hash the small pieces in host memory together, and return the other items.

        These are most pieces, so there is no Python call and no lookup for each. `items` must be
        those of the index, in its order. Safe while the script trains in another thread.
        """
        contents = self._contents
        is_small = list(contents.are_small)
        values: list[Any] = list(map(_DATA, items))
        tensors = [
            number
            for number in compress(count(), map(is_not, map(type, values), repeat(bytes)))
            if is_small[number]
        ]
        for number in tensors:
            is_small[number] = values[number].is_cpu
        on_host = list(filter(is_small.__getitem__, tensors))
        copies = copied_values(list(map(values.__getitem__, on_host)))
        deque(map(values.__setitem__, on_host, copies), 0)  # `deque(..., 0)` only runs the map

        values = list(compress(values, is_small))
        deque(map(self._data.__setitem__, compress(contents.all_spans, is_small), values), 0)
        self._is_small = is_small
        self._small_checksums = list(map(xxh3_128_digest, values))
        return list(compress(items, map(not_, is_small)))

    def small_fingerprints(self) -> dict[Piece, bytes]:
        """Return the fingerprints of what `copy_small` has copied."""
        pieces = compress(self._contents.pieces, self._is_small)
        return dict(zip(pieces, self._small_checksums, strict=True))

    def finish(self, hashes: Mapping[Piece, tuple[bytes, bytes]]) -> None:
        """Store each piece's checksum and fingerprint, and mark the slot READY.

        `hashes` may leave out the pieces of `copy_small`.
        """
        failpoint("capture.copied")
        is_small = np.array(self._is_small, bool)
        table = np.empty((len(is_small), 2), _HASH)
        table[is_small] = np.frombuffer(b"".join(self._small_checksums), _HASH)[:, None]
        others = compress(self._contents.pieces, map(not_, self._is_small))
        table[~is_small] = np.frombuffer(
            pack_hashes(map(hashes.__getitem__, others)), _HASH
        ).reshape(-1, 2)
        self.slot.finish(table.tobytes())


def write_slot(slot: Slot, index: SlotIndex, items: Sequence[Item]) -> dict[Piece, Hashes]:
    """Copy all items at once, and return their hashes."""
    writer = SlotWriter(slot, index)
    hashes = writer.capture(items).finish()
    writer.finish(hashes)
    return hashes
