"""Fill a slot. Blocking, trailing and rescue copies all go through `SlotWriter`."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence
from typing import NamedTuple, cast

from unbroken.core.ports import failpoint
from unbroken.core.records import Piece, SlotIndex
from unbroken.snapshot.capture.copying import Capture
from unbroken.snapshot.slots import Hashes, Slot
from unbroken.state.flatten import Item


class Target(NamedTuple):
    """Where a piece goes: a file and an offset in it, and the same bytes as mapped memory."""

    fd: int
    offset: int
    memory: memoryview


class SlotWriter:
    """Marks a slot WRITING at once, and READY when it has the hashes of all pieces (I4).

    A writer that is dropped before then leaves a slot that nobody reads. Any thread may use it.

    Args:
        depends_on: The id of the slot that has the frozen tensors, or 0.
    """

    def __init__(self, slot: Slot, index: SlotIndex, depends_on: int = 0) -> None:
        self.slot = slot
        self.index = index
        self._data = slot.begin(index, depends_on)
        self._placed = {one.piece: one for one in index.pieces if one.is_stored}
        self._data_offset = slot.data_offset

    def memory(self, piece: Piece) -> memoryview | None:
        """Return None for a piece that the slot does not store."""
        placed = self._placed.get(piece)
        if placed is None:
            return None
        return self._data[placed.offset : placed.offset + placed.size_bytes]

    def target(self, piece: Piece) -> Target | None:
        """Like `memory`, with the position in the file."""
        memory = self.memory(piece)
        if memory is None:
            return None
        return Target(self.slot.fd, self._data_offset + self._placed[piece].offset, memory)

    def capture(
        self,
        items: Sequence[Item],
        known: Container[Piece] = (),
        *,
        overlap: bool = False,
        copied: Callable[[], None] = lambda: None,
    ) -> Capture:
        """Begin to copy. The `known` pieces are in other slots, and are not read."""
        targets = {
            piece: self._data[placed.offset : placed.offset + placed.size_bytes]
            for piece, placed in self._placed.items()
        }
        unknown = [item for item in items if item.piece not in known]
        return Capture(unknown, targets, overlap=overlap, copied=copied)

    def finish(self, hashes: Mapping[Piece, tuple[bytes, bytes]]) -> None:
        """Store each piece's checksum and fingerprint, and mark the slot READY."""
        failpoint("capture.copied")
        self.slot.finish(cast("list[Hashes]", [hashes[one.piece] for one in self.index.pieces]))


def write_slot(slot: Slot, index: SlotIndex, items: Sequence[Item]) -> dict[Piece, Hashes]:
    """Copy all items at once, and return their hashes."""
    writer = SlotWriter(slot, index)
    hashes = writer.capture(items).finish()
    writer.finish(hashes)
    return hashes
