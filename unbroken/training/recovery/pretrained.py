"""Keep the frozen weights that the script has already loaded, instead of collecting the
checkpoint's copies in host memory.

For LoRA on a 7B model with 8 GPUs, those copies would take 112 GB. Each copy is read and verified,
compared with the live tensor, and dropped at once if the two are equal.
"""

from __future__ import annotations

from collections.abc import MutableMapping

from unbroken.core.journal.records import Piece
from unbroken.core.ports import Buffer
from unbroken.snapshot.capture.copying import is_frozen
from unbroken.snapshot.slots import Hashes
from unbroken.state.tensors import Placed
from unbroken.state.training_state import TrainingState
from unbroken.training.recovery.memory import mismatched


class PretrainedWeights:
    """The large frozen tensors of an unsharded model, during one restore."""

    def __init__(self, state: TrainingState) -> None:
        self._state = state
        is_whole = not state.is_sharded or any(
            engine.has_whole_weights for engine in state.parts.engines.values()
        )
        self._live = (
            {item.piece: item for item in state.models.tensor_items() if is_frozen(item)}
            if is_whole
            else {}
        )
        self._kept: set[str] = set()

    def substitute(self, piece: Piece, data: Buffer, hashes: MutableMapping[str, Hashes]) -> Buffer:
        """Return `data`, or a marker without memory if the live tensor has the hashes of this
        piece.
        """
        item = self._live.get(piece)
        if item is None or isinstance(item.data, bytes):
            return data
        if mismatched([item], hashes):
            # The script leaves its weights to the restore, so comparing more of them is wasted
            # time.
            if not self._kept:
                self._live = {}
            return data
        self._kept.add(piece.pointer)
        return Placed.only(item.data.detach())

    def overwritten(self, hashes: MutableMapping[str, Hashes]) -> set[str]:
        """After the restore, return the pointers of the kept tensors that the model's own load code
        has changed.
        """
        items = self._state.models.tensor_items() if self._kept else []
        return set(mismatched([item for item in items if item.piece.pointer in self._kept], hashes))
