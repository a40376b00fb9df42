"""Choose which replicated frozen weights a memory snapshot reads.

In LoRA fine-tuning with eight DDP ranks on a node, all ranks hold the same large base model. Each
rank *owns* an eighth of it, which it stages, and checks at every snapshot. A write on all replicas
is therefore seen at once, by the owner. A rank reads the other seven eighths only to show that its
copy has not diverged. It reads `SLICE_BYTES` of them at each snapshot, in turn, and repeats its
last fingerprints of the rest.

Such a repeated fingerprint is wrong once the weight has changed. So the rank that sees a change
leaves out its snapshot. `Flags.memory_missing` tells the others, and the next snapshot reads
everything.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence

from unbroken.core.errors import UnbrokenError
from unbroken.core.journal.records import Piece
from unbroken.snapshot.capture.copying import SlotLayout
from unbroken.state.flatten import Item

SLICE_BYTES = 512 << 20
"""A snapshot reads this much of the other ranks' shares. A smaller model is read whole."""


class FrozenChanged(UnbrokenError):
    """A frozen weight has changed, and other ranks may still list its old fingerprint."""


class FrozenChecks:
    """What one rank remembers of the frozen weights.

    A snapshot calls `due`, reads those weights, and calls `judge`. The next boundary calls
    `conclude` on all ranks, so that they all start and stop trusting their remembered fingerprints
    at the same snapshot.
    """

    def __init__(self) -> None:
        self._agreed: dict[Piece, bytes] = {}  # from a full reading, in a snapshot of all ranks
        self._is_trusted = False  # `_agreed` may be repeated in place of a reading
        self._whole_reading: dict[Piece, bytes] | None = None  # becomes `_agreed` in `conclude`
        self._changing: set[Piece] = set()  # such as an averaged teacher; they are always read
        self._turns: deque[Piece] = deque()  # the weights that the coming slices read
        self._marks: dict[Piece, tuple[int, int]] = {}  # a weight whose mark changes is read
        self._weights: dict[Piece, Item] = {}

    def due(self, items: Sequence[Item], layout: SlotLayout) -> list[Item]:
        """Return the weights that this snapshot must read."""
        weights = [items[number] for number in layout.replicated]
        if sum(item.nbytes for item in weights) <= SLICE_BYTES:
            weights = []
        self._weights = {item.piece: item for item in weights if item.piece not in self._changing}
        before, self._marks = (
            self._marks,
            {piece: _mark_of(item) for piece, item in self._weights.items()},
        )
        if not self._is_trusted:
            return list(self._weights.values())
        skipped = self._agreed.keys() & layout.others
        skipped -= self._next_slice(skipped)
        return [
            item
            for piece, item in self._weights.items()
            if piece not in skipped or self._marks[piece] != before.get(piece)
        ]

    def judge(
        self, found: Mapping[Piece, bytes], layout: SlotLayout, *, early: bool
    ) -> dict[Piece, bytes]:
        """Given the fingerprints of the due weights, return those of the other ranks' shares.

        Raises FrozenChanged if this snapshot must be left out.
        """
        weights, self._weights = self._weights, {}
        read = {piece: found[piece] for piece in weights if piece in found}
        if self._is_trusted:
            for piece, fingerprint in read.items():
                if self._agreed.get(piece, fingerprint) != fingerprint:
                    # Otherwise a snapshot before the next boundary could skip this weight.
                    self._marks = {}
                    raise FrozenChanged(f"the frozen weight {piece.pointer} has changed")
        elif not early:  # the flags do not tell whether all ranks took an early snapshot
            self._whole_reading = read
        known = self._agreed | read
        return {piece: known[piece] for piece in weights if piece in layout.others}

    def conclude(self, *, is_missing: bool) -> None:
        """Take in whether any rank lacks the newest memory snapshot."""
        read, self._whole_reading = self._whole_reading, None
        if is_missing:
            self._is_trusted = False
        elif read:
            self._changing |= {one for one in read if self._agreed.get(one, read[one]) != read[one]}
            self._agreed = {one: read[one] for one in read if one not in self._changing}
            self._is_trusted = True

    def _next_slice(self, pieces: set[Piece]) -> set[Piece]:
        if not self._turns:
            self._turns.extend(piece for piece in self._weights if piece in pieces)
        chosen = set()
        size_bytes = 0
        while self._turns and size_bytes < SLICE_BYTES:
            if item := self._weights.get(self._turns.popleft()):
                chosen.add(item.piece)
                size_bytes += item.nbytes
        return chosen


def _mark_of(item: Item) -> tuple[int, int]:
    """Return a weight's address and version counter.

    An assignment or an in-place operation changes one of them, unless it writes through `.data`.
    """
    tensor = item.data
    assert not isinstance(tensor, bytes)
    return tensor.data_ptr(), 0 if tensor.is_inference() else tensor._version
