"""Find non-finite values in live tensors on any device, by the rule of `core.codec.finite`."""

from __future__ import annotations

from collections.abc import Iterable

import torch

from unbroken.core.codec.finite import NUMBERS_ONLY, fault, must_be_number
from unbroken.state.flatten import Item
from unbroken.state.tensors import host_bytes, name_of


def first_poison(items: Iterable[Item]) -> str:
    """Describe the first piece with forbidden non-finite values, or return "".

    Costs one pass and a few device synchronisations.
    """
    for item in items:
        if must_be_number(item.piece) and isinstance(item.data, torch.Tensor):
            found = fault_of(item.data)
            if found == "NaN" or (found and item.piece.kind in NUMBERS_ONLY):
                return f"{item.piece.pointer} holds {found}"
    return ""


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
