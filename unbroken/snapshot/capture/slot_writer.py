"""Fill a slot. Blocking, trailing and rescue copies all go through `SlotWriter`."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence, Set
from typing import NamedTuple, cast

from unbroken.core.journal.records import Piece, SlotIndex
from unbroken.core.ports import failpoint
from unbroken.snapshot.capture.copying import Capture
from unbroken.snapshot.slots import Contents, Hashes, Slot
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
        self._contents = Contents.of(index)
        self._data_offset = slot.data_offset

    def memory(self, piece: Piece) -> memoryview | None:
        """Return None for a piece that the slot does not store."""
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

    def finish(self, hashes: Mapping[Piece, tuple[bytes, bytes]]) -> None:
        """Store each piece's checksum and fingerprint, and mark the slot READY."""
        failpoint("capture.copied")
        self.slot.finish(cast("list[Hashes]", list(map(hashes.__getitem__, self._contents.pieces))))


def write_slot(slot: Slot, index: SlotIndex, items: Sequence[Item]) -> dict[Piece, Hashes]:
    """Copy all items at once, and return their hashes."""
    writer = SlotWriter(slot, index)
    hashes = writer.capture(items).finish()
    writer.finish(hashes)
    return hashes
