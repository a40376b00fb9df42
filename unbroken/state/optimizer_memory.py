"""Choose the memory that an optimizer's state is restored into.

A restore must not hold the old state and the new one at once, because a job that fills its device
would then fail at every restart. Filling the old tensors also keeps their addresses, which a
captured CUDA graph relies on.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeGuard

import torch
from torch.optim import Optimizer

from unbroken.state import pointers, sharded, tensors
from unbroken.state.rebuild import Builder, Pieces

_PAGED_KEYS = ("state1", "state2")


def is_bitsandbytes(code: Any) -> bool:
    """Return True for a class or function of bitsandbytes."""
    return str(getattr(code, "__module__", "")).startswith("bitsandbytes.")


def refill(
    optimizer: Optimizer,
    live: dict[Any, Any],
    parameters: Mapping[str, torch.Tensor],
    pieces: Pieces,
) -> dict[str, torch.Tensor]:
    """Take the parameters' entries out of `live`, and load the stored values into those of their
    tensors that fit.

    The rest are freed.

    Args:
        optimizer: The optimizer.
        live: Its `state`.
        parameters: The parameters that have stored state, by the pointer of that state.
        pieces: The checkpoint.

    Returns:
        The filled tensors by pointer. For a DTensor, its local shard.
    """
    old = {key: live.pop(key) for key in list(live) if torch.is_tensor(key)}
    # Never fill a tensor that is also a parameter, or that has been filled for another key.
    taken = {
        tensors.view_key(sharded.local(p))
        for p in parameters.values()
        if tensors.is_plain(sharded.local(p))
    }
    builder, filled = Builder(pieces), {}
    for top, parameter in parameters.items():
        values = old.pop(parameter, None) or _paged_buffers(optimizer, parameter, pieces, top)
        if not isinstance(values, dict):
            continue
        for key, value in values.items():
            pointer = f"{top}/{pointers.token(key)}"
            target = sharded.local(value) if torch.is_tensor(value) else None
            if pointer not in pieces or not _is_reusable(target, sharded.local(parameter)):
                continue
            piece, data = builder.node(pointer)
            fits = (piece.dtype, piece.shape) == (
                tensors.name_of(target.dtype),
                tuple(target.shape),
            )
            if fits and tensors.view_key(target) not in taken:
                tensors.check(piece.dtype, piece.shape, data)
                tensors.fill(target, piece.dtype, piece.shape, data)
                taken.add(tensors.view_key(target))
                filled[pointer] = target
    return filled


def _is_reusable(tensor: torch.Tensor | None, parameter: torch.Tensor) -> TypeGuard[torch.Tensor]:
    """Return True if the tensor can be written, and has the strides that a new one would get."""
    if not tensors.is_plain(tensor) or tensor.requires_grad or tensors.unwritable(tensor):
        return False
    if tensor.shape == parameter.shape and not parameter.is_contiguous():
        return tensor.stride() == parameter.stride()
    return tensor.is_contiguous()


def _paged_buffers(
    optimizer: Any, parameter: torch.Tensor, pieces: Pieces, top: str
) -> dict[str, torch.Tensor]:
    """Let a paged optimizer of bitsandbytes allocate its moments, which it keeps in memory that the
    driver can move to the host.
    """
    if not (vars(optimizer).get("is_paged") and hasattr(optimizer, "get_state_buffer")):
        return {}
    stored = {key: pieces[f"{top}/{key}"][0] for key in _PAGED_KEYS if f"{top}/{key}" in pieces}
    return {
        key: optimizer.get_state_buffer(parameter, dtype=tensors.DTYPES[piece.dtype])
        for key, piece in stored.items()
        if piece.dtype in tensors.DTYPES
    }
