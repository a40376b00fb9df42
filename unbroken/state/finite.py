"""Find NaN and infinity in the live state, such as before the first step or after the last.

This applies the rule of `core.codec.finite`, which scans bytes, to tensors on any device.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

import torch

from unbroken.core.codec.finite import NUMBERS_ONLY, fault, must_be_number
from unbroken.core.limits import SMALL_PIECE_BYTES
from unbroken.state.flatten import Item
from unbroken.state.tensors import borrowed_views, host_bytes, name_of

_SCANNED_TOGETHER = 256


def first_poison(items: Iterable[Item]) -> str:
    """Describe the first piece with forbidden non-finite values, or return "".

    Costs one pass, and a device synchronisation for each tensor on an accelerator.
    """
    tensors = [
        (item.piece, item.data)
        for item in items
        if isinstance(item.data, torch.Tensor) and must_be_number(item.piece)
    ]
    # Small tensors are scanned in groups first, and one by one only if a group has a fault.
    small: dict[str, list[torch.Tensor]] = defaultdict(list)
    for piece, tensor in tensors:
        if _is_small(tensor):
            small[piece.dtype].append(tensor)
    are_small_finite = not any(
        fault(dtype, b"".join(borrowed_views(group[start : start + _SCANNED_TOGETHER])))
        for dtype, group in small.items()
        for start in range(0, len(group), _SCANNED_TOGETHER)
    )
    for piece, tensor in tensors:
        found = "" if are_small_finite and _is_small(tensor) else fault_of(tensor)
        if found == "NaN" or (found and piece.kind in NUMBERS_ONLY):
            return f"{piece.pointer} holds {found}"
    return ""


def _is_small(tensor: torch.Tensor) -> bool:
    return tensor.is_cpu and tensor.nbytes <= SMALL_PIECE_BYTES


@torch.no_grad()
def fault_of(tensor: torch.Tensor) -> str:
    """Return "NaN" if the tensor has one, else "inf" if it has an infinity, else ""."""
    value = tensor.detach()
    if not (value.is_floating_point() or value.is_complex()) or not value.numel():
        return ""
    if value.device.type == "cpu" or value.element_size() == 1:  # float8 has no isfinite
        return fault(name_of(value.dtype), host_bytes(value))
    if not value.is_complex():  # a mask of a large tensor may not fit on the device
        value = torch.stack([value.amin(), value.amax()])
    if bool(value.isfinite().all()):
        return ""
    return "NaN" if bool(value.isnan().any()) else "inf"
