"""Continue a run in another precision, as after an overflow in float16.

The weights and their moments take the script's dtype, as with `load_state_dict`, and a loss scale
is dropped or begins anew. Nothing is cast to float16, in which a stored value may overflow.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from msgspec import structs

from unbroken.core.journal.inexact import INEXACT_RESUME
from unbroken.state import tensors
from unbroken.state.flatten import Item
from unbroken.state.optimizer_state import members
from unbroken.state.rebuild import Pieces, raw, rebuild

_CASTS = {
    ("float16", "bfloat16"),
    ("float16", "float32"),
    ("bfloat16", "float32"),
    ("float32", "bfloat16"),
}


class PrecisionChange:
    """How the precision of the live objects differs from a checkpoint's. False if it does not.

    Args:
        pieces: The checkpoint.
        weights: The live parameters and buffers, without those that a restore creates anew.
        scaler: The live GradScaler, or None.

    Attributes:
        keeps_scaler: Both sides scale their loss.
    """

    def __init__(self, pieces: Pieces, weights: Iterable[Item], scaler: Any) -> None:
        self._pieces = pieces
        self._weights: dict[str, torch.Tensor] = {}
        self._casts: set[tuple[str, str]] = set()
        for item in weights:
            live, (stored, _) = item.piece, pieces.get(item.piece.pointer, (item.piece, b""))
            is_cast = (stored.dtype, live.dtype) in _CASTS and stored.shape == live.shape
            if is_cast and isinstance(item.data, torch.Tensor):
                self._weights[live.pointer] = item.data.detach()
                self._casts.add((stored.dtype, live.dtype))
        was_scaled = "/scaler" in pieces and bool(rebuild(pieces, "/scaler"))
        self._is_scaled = scaler is not None and scaler.is_enabled()
        self._has_other_scaler = was_scaled != self._is_scaled
        self.keeps_scaler = was_scaled and self._is_scaled

    def __bool__(self) -> bool:
        return bool(self._casts) or self._has_other_scaler

    def __str__(self) -> str:
        changes = [f"{old} -> {new}" for old, new in sorted(self._casts)]
        if self._has_other_scaler:
            changes.append(f"loss scaling {'on' if self._is_scaled else 'off'}")
        return f"{INEXACT_RESUME} with another precision ({', '.join(changes)})"

    def pieces(self) -> Pieces:
        """Return the checkpoint with the live tensors in place of the weights that are cast.

        So the cast needs no second copy of them.
        """
        cast = {
            pointer: (
                structs.replace(self._pieces[pointer][0], dtype=tensors.name_of(tensor.dtype)),
                tensors.Placed.only(tensor) if tensor.numel() else b"",
            )
            for pointer, tensor in self._weights.items()
        }
        return {**self._pieces, **cast} if cast else self._pieces

    def cast_weights(self) -> None:
        """Fill those live tensors. Call once the rest of the checkpoint is known to fit."""
        for pointer, tensor in self._weights.items():
            piece, data = self._pieces[pointer]
            tensors.fill(tensor, piece.dtype, piece.shape, raw(data))

    def cast_moments(self, optimizers: Iterable[torch.optim.Optimizer]) -> None:
        """Cast the restored state that had the earlier dtype of its parameter."""
        cast = optimizers if self._casts else ()
        for member in (member for one in cast for member in members(one).values()):
            for parameter, values in member.state.items():
                if not (torch.is_tensor(parameter) and isinstance(values, dict)):
                    continue
                for key, value in values.items():
                    is_moment = torch.is_tensor(value) and key != "step"
                    if is_moment and _dtypes(value, parameter) in self._casts:
                        values[key] = value.to(parameter.dtype)


def _dtypes(*of: torch.Tensor) -> tuple[str, ...]:
    return tuple(tensors.name_of(tensor.dtype) for tensor in of)
