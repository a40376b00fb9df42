"""Stage frozen tensors once, in a slot that later snapshots refer to.

In LoRA fine-tuning, for example, the base model is copied once, and not at every snapshot.

`requires_grad=False` does not make a tensor constant, and writes through `.data` leave no trace. So
the rank that stages a tensor fingerprints it at every snapshot, unless the kernel shows that it is
unwritten (`frozen_watch.py`). One that has changed goes into the snapshot itself. Its replicas
compare theirs less often (`frozen_checks.py`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence

from unbroken.core.errors import Damaged
from unbroken.core.journal.records import CONSTANT, Piece
from unbroken.snapshot.capture.copying import fingerprints, plan_slot
from unbroken.snapshot.capture.slot_writer import write_slot
from unbroken.snapshot.slots import Hashes, Slot, slot_bytes
from unbroken.state.flatten import Item
from unbroken.state.tensors import DTYPES

MAX_STALE = 1 / 32
"""The slot is replaced when more than this fraction of it is out of date."""


class FrozenSlot:
    """The slot with one rank's frozen tensors. It is written once, and replaced when it is stale.

    `request(size_bytes, num)` gets a new slot from the agent or, with `num` 0, the existing one.
    """

    def __init__(self, rank: int, request: Callable[[int, int], list[Slot]]) -> None:
        self._rank = rank
        self._request = request
        self._slot: Slot | None = None
        self._changed: set[Piece] = set()  # constants that have changed, and stay out of the slot
        self._contents: dict[Piece, tuple[int, Hashes]] | None = None

    @property
    def id(self) -> int:
        """The slot's `frozen_id`, or 0 if there is none."""
        return 0 if self._slot is None else self._slot.frozen_id

    def open(self) -> None:
        """Get the slot that an earlier process has left, if this one has none."""
        self._slot = self._slot or next(iter(self._request(0, 0)), None)

    def stage(
        self, items: Sequence[Item], found: Mapping[Piece, bytes] | None = None
    ) -> dict[Piece, Hashes]:
        """Write a new slot if there is none or it is stale, and return the hashes of the tensors
        whose current value is in the slot. The caller puts the others into the snapshot itself.

        Args:
            items: This rank's share of the frozen tensors.
            found: The fingerprints that the caller knows to be current. The others are computed.
        """
        self.open()
        stored = self._stored()
        if stored is None:
            return self._write(items)
        found = found or {}
        wanted = [item for item in items if item.piece in stored or self._is_expected(item.piece)]
        live = {item.piece: found[item.piece] for item in wanted if item.piece in found}
        live |= fingerprints([item for item in wanted if item.piece not in found])
        if (same := self.unchanged(live)) is not None:
            return same
        # A tensor that has changed once is likely to change again, so it stays out of the new slot.
        changed = {
            piece
            for piece in live
            if piece in stored and live[piece] != stored[piece][1].fingerprint
        }
        self._changed |= {piece for piece in changed if piece.kind == CONSTANT}
        return self._write(
            [
                item
                for item in items
                if item.piece not in changed and item.piece not in self._changed
            ]
        )

    def unchanged(self, live: Mapping[Piece, bytes]) -> dict[Piece, Hashes] | None:
        """Return the pieces that the slot holds with these fingerprints, or None if `stage` would
        have to write a new slot.
        """
        stored = self._stored()
        if stored is None or self._slot is None:
            return None
        same = {
            piece: hashes
            for piece, (_, hashes) in stored.items()
            if live.get(piece) == hashes.fingerprint
        }
        stale_bytes = sum(
            size_bytes for piece, (size_bytes, _) in stored.items() if piece not in same
        )
        stale_bytes += sum(
            _size_of(piece) for piece in live if piece not in stored and self._is_expected(piece)
        )
        return same if stale_bytes <= MAX_STALE * self._slot.size_bytes else None

    def close(self) -> None:
        """Unmap the slot. The agent keeps it for as long as a snapshot depends on it."""
        if self._slot is not None:
            self._slot.close()
        self._slot = None
        self._contents = None

    def _is_expected(self, piece: Piece) -> bool:
        """Return True for a piece that may appear during training, and then belongs in the slot."""
        return piece.kind == CONSTANT and piece not in self._changed

    def _stored(self) -> dict[Piece, tuple[int, Hashes]] | None:
        """Return the size and the hashes of each piece, or None if there is no intact slot."""
        if self._slot is None:
            return None
        if self._contents is not None and self._slot.is_ready:  # it is written only once
            return self._contents
        try:
            index = self._slot.index()
        except Damaged:  # its writer was killed, or a reader found it corrupt
            return None
        self._contents = {
            placed.piece: (placed.size_bytes, hashes)
            for placed, hashes in zip(index.pieces, self._slot.hashes(index), strict=True)
        }
        return self._contents

    def _write(self, items: Sequence[Item]) -> dict[Piece, Hashes]:
        self.close()
        index = plan_slot(items, rank=self._rank)
        (self._slot,) = self._request(slot_bytes(index), 1)
        return write_slot(self._slot, index, items)


def _size_of(piece: Piece) -> int:
    return math.prod(piece.shape) * DTYPES[piece.dtype].itemsize
