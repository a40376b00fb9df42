"""Determine which box of each stored tensor this rank must load, if the state has DTensors.

Optimizer state with its parameter's shape is sharded like the parameter, and all other state is
replicated. This rule lets a restore place stored state on any mesh, although the optimizer has not
created any state yet.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from msgspec import UNSET

from unbroken.core.journal.records import Piece
from unbroken.core.tensors.boxes import Box
from unbroken.state import sharded, tensors
from unbroken.state.flatten import Item


def boxes(
    stored: Iterable[Piece], items: Iterable[Item], optimized: Mapping[str, torch.Tensor]
) -> dict[str, Box]:
    """Return this rank's box of each full tensor in `stored` that is sharded here.

    `items` are the live items, and `optimized` maps the pointer of optimizer state to its
    parameter. Tensors with a mismatched shape are omitted; the compatibility check reports them.
    """
    live = {
        i.piece.pointer: (i.piece.global_shape, Box(i.piece.offsets, i.piece.shape))
        for i in items
        if i.piece.offsets is not UNSET
    }
    found = {}
    for piece in stored:
        shape, box = live.get(piece.pointer, (None, None))
        parameter = optimized.get(piece.pointer.rpartition("/")[0])
        if parameter is not None and piece.dtype in tensors.DTYPES:
            shape, box = tuple(parameter.shape), sharded.box_of(parameter)
        if box is not None and shape == piece.shape:
            found[piece.pointer] = box
    return found


def placed(parameter: torch.Tensor, value: torch.Tensor, piece: Piece) -> torch.Tensor:
    """Wrap restored optimizer state as a DTensor, if it is sharded or shaped like its parameter.

    `piece` describes `value` as it was read. Other state, such as a step count, stays plain.
    """
    if sharded.box_of(parameter) is not None and piece.scope == "logical":
        is_like = piece.offsets is not UNSET
    else:
        is_like = value.shape == sharded.local(parameter).shape and value.dim() > 0
    return sharded.alike(parameter, value) if is_like else value


def placed_like(optimizer: torch.optim.Optimizer, state: dict[str, Any]) -> dict[str, Any]:
    """Replace the full tensors of an optimizer state dict with this rank's shards, where the
    parameter is sharded.
    """
    parameters = [p for group in optimizer.param_groups for p in group["params"]]

    def part(parameter: torch.Tensor, value: Any) -> Any:
        if not (
            sharded.is_distributed(parameter)
            and torch.is_tensor(value)
            and value.dim()
            and value.shape == parameter.shape
        ):
            return value
        own = torch.empty_like(sharded.local(parameter), dtype=value.dtype, requires_grad=False)
        return sharded.alike(parameter, own.copy_(sharded.part_of(value, parameter)))

    return state | {
        "state": {
            n: {key: part(parameters[n], value) for key, value in of.items()}
            for n, of in state["state"].items()
        }
    }
