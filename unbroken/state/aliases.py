"""Check that a tensor which is stored as an alias of another really has the same values.

`flatten` stores tied weights once, and recognizes them by their address in memory. If a tensor
class ever reported a misleading address, that tensor's values would be in no checkpoint.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from unbroken.state.flatten import Item


class AliasCheck:
    """Compares the tied tensors whenever the set of aliases changes, which is once in most runs."""

    def __init__(self) -> None:
        self._checked: set[tuple[str, object]] = set()

    def require_equal(self, items: Sequence[Item]) -> None:
        """Raise TypeError if an alias differs from the tensor that it refers to."""
        aliases = [item for item in items if item.tied is not None]
        layout: set[tuple[str, object]] = {(item.piece.pointer, item.data) for item in aliases}
        if layout == self._checked:
            return
        for item in aliases:
            assert item.tied is not None and isinstance(item.data, bytes)
            if not _same_bits(*item.tied):
                raise TypeError(
                    f"{item.piece.pointer}: cannot store a {type(item.tied[0]).__qualname__} that "
                    f"has the address of {item.data.decode()} but other values; give its class "
                    "__tensor_flatten__(), or use a plain tensor"
                )
        self._checked = layout


def _same_bits(one: torch.Tensor, other: torch.Tensor) -> bool:
    """Compare through operators, which do not depend on the address that is in question."""
    return one is other or torch.equal(_bytes(one), _bytes(other))


def _bytes(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().resolve_conj().resolve_neg().contiguous().reshape(-1).view(torch.uint8)
