"""Read a memory snapshot by the flat names of `torch.distributed.checkpoint`, such as
"model.0.weight". `DcpSession` opens one when a load's newest step is still in memory.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from unbroken.checkpoint.dcp_state import INDEX, decode_index, describes, state_pointer
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import Piece
from unbroken.core.ports import Buffer
from unbroken.core.tensors.boxes import Box
from unbroken.snapshot.reader import SnapshotReader

CACHED_BYTES = 2 << 30
"""Limit on the regions kept between `preload` and their use.

The rest are read again, which is free for a rank's own slot.
"""

_WHERE = "memory snapshot"


class DcpSnapshot:
    """A snapshot in the memory of any nodes, as a `DcpSource`.

    All data is verified, and errors are Damaged.
    """

    def __init__(self, reader: SnapshotReader, step: int) -> None:
        self._reader = reader
        self._regions: dict[tuple[str, Box], Buffer] = {}
        self._values: dict[str, dict[str, tuple[Piece, Buffer]]] = {}
        self._trees: dict[str, list[str]] = defaultdict(list)
        for pointer in reader.pieces:
            self._trees["/".join(pointer.split("/", 3)[:3])].append(pointer)
        if INDEX not in reader.pieces:
            raise Damaged(_WHERE, "the share of rank 0 is missing")
        self.entries = decode_index(self._read(INDEX), _WHERE, step)
        for name, entry in self.entries.items():
            if (piece := reader.pieces.get(state_pointer(name))) is None or not describes(
                entry, piece
            ):
                raise Damaged(
                    _WHERE,
                    f"{name!r} is missing, or has another dtype or shape than the index says",
                )

    def value(self, name: str) -> dict[str, tuple[Piece, Buffer]]:
        """Return the pieces of a value by pointer. They stay cached."""
        if name not in self._values:
            found = self._reader.read(dict.fromkeys(self._trees[state_pointer(name)]))
            self._values[name] = {piece.pointer: (piece, data) for piece, data in found}
        return self._values[name]

    def preload(self, regions: Sequence[tuple[str, Box]]) -> None:
        """Verify regions of tensors, and cache them for `read_regions`."""
        size_bytes = 0
        for position, _, data in self.read_regions(regions):
            size_bytes += memoryview(data).nbytes
            if size_bytes <= CACHED_BYTES:
                self._regions[regions[position]] = data

    def read_regions(self, regions: Sequence[tuple[str, Box]]) -> Iterator[tuple[int, Box, Buffer]]:
        """Yield the position, box and bytes of each region that is not empty."""
        for position, (name, box) in enumerate(regions):
            if box.volume:
                cached = self._regions.pop((name, box), None)
                yield (
                    position,
                    box,
                    self._read(state_pointer(name), box) if cached is None else cached,
                )

    def _read(self, pointer: str, box: Box | None = None) -> Buffer:
        ((_, data),) = self._reader.read({pointer: box})
        return data
