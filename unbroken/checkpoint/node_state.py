"""The state that one node holds in memory: the input of `NodeWriter.write`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec import UNSET

from unbroken.checkpoint.placement import holdings_of
from unbroken.checkpoint.protocol import Holdings
from unbroken.core.codec.items import ITEM_BYTES
from unbroken.core.errors import CheckFailed
from unbroken.core.journal.records import Piece
from unbroken.core.tensors.boxes import Box
from unbroken.core.tensors.ownership import Region, whole_piece
from unbroken.store.packs.parts import AnyPart, Part, bytes_of
from unbroken.store.packs.ranges import crop, join


class LazyShard(NamedTuple):
    """A shard whose bytes are produced on demand.

    `read` takes a box inside it, in the coordinates of the global tensor.
    """

    piece: Piece
    read: Callable[[Box], memoryview]


class NodeState:
    """The pieces of all ranks of a node.

    No data is copied, so it must not change until the checkpoint is committed.

    Args:
        logical: The pieces that the ranks share. A shard has `offsets`, `global_shape` and the
            pointer of its tensor. Of replicas, the first is used.
        per_rank: Each rank's own pieces. Every rank of the node needs an entry.

    Attributes:
        unsharded: The logical pieces that are not shards, by pointer.
        tensors: The sharded tensors by pointer, with their global shapes.

    Raises:
        CheckFailed: Shards with the same pointer have different dtypes or global shapes.
    """

    def __init__(
        self, logical: Iterable[AnyPart | LazyShard], per_rank: Mapping[int, Sequence[AnyPart]]
    ) -> None:
        self.per_rank = dict(sorted(per_rank.items()))
        self.unsharded: dict[str, AnyPart] = {}
        self.tensors: dict[str, Piece] = {}
        self._shards: dict[str, dict[Box, AnyPart | LazyShard]] = {}
        for part in logical:
            piece = part.piece
            if piece.offsets is UNSET:
                assert not isinstance(part, LazyShard), f"{piece.pointer} has no offsets"
                self.unsharded.setdefault(piece.pointer, part)
                continue
            first = self.tensors.setdefault(piece.pointer, whole_piece(piece))
            if (piece.dtype, piece.global_shape) != (first.dtype, first.shape):
                raise CheckFailed(f"the ranks hold shards of different tensors as {piece.pointer}")
            self._shards.setdefault(piece.pointer, {}).setdefault(
                Box(piece.offsets, piece.shape), part
            )

    def holdings(self) -> Holdings:
        """Describe the logical pieces for `Committer.plan`."""
        shards = [part.piece for of_tensor in self._shards.values() for part in of_tensor.values()]
        return holdings_of([*(part.piece for part in self.unsharded.values()), *shards])

    def boxes(self, pointer: str) -> list[Box]:
        """Return the boxes that the node holds of a sharded tensor."""
        return list(self._shards[pointer])

    def segments(self, pointer: str, box: Box) -> list[Part]:
        """Return the buffers in memory whose concatenation is a box, without copying.

        Returns [] unless the box consists of whole rows of shards that are in memory.
        """
        found = []
        for place, part in sorted(self._shards[pointer].items(), key=lambda pair: pair[0]):
            if not (common := place.common(box)):
                continue
            if (
                not isinstance(part, Part)
                or not box.shape
                or not place.shape[1:] == common.shape[1:] == box.shape[1:]
            ):
                return []
            row_bytes = part.size_bytes // place.shape[0]
            start = (common.offsets[0] - place.offsets[0]) * row_bytes
            found.append(part.slice(start, start + common.shape[0] * row_bytes))
        is_complete = (
            sum(part.size_bytes for part in found)
            == box.volume * ITEM_BYTES[self.tensors[pointer].dtype]
        )
        return found if is_complete else []

    def read_box(self, pointer: str, box: Box) -> memoryview:
        """Return the bytes of a box, without a copy if they are contiguous in one shard.

        Raises ValueError if the node lacks them.
        """
        if pointer not in self.tensors:
            raise ValueError(f"this node holds no shard of {pointer!r}")
        item = ITEM_BYTES[self.tensors[pointer].dtype]
        found = [
            (
                common,
                part.read(common)
                if isinstance(part, LazyShard)
                else crop(bytes_of(part), place, common, item),
            )
            for place, part in self._shards[pointer].items()
            if (common := place.common(box))
        ]
        return join(box, found, item)

    def read(self, regions: Sequence[Region]) -> bytes:
        """Return the concatenated bytes of regions for another node.

        Thread-safe. Raises ValueError if this node lacks them.
        """
        return b"".join(self.read_box(pointer, box) for pointer, box in regions)
