"""Save sharded optimizer state that cannot be resharded, such as quantized or factored moments.

Such a shard is no box of a whole tensor. Each rank therefore stores it under /rank_optimizer, with
the boxes of its parameters. It can be restored only on a rank that has the same boxes.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping
from typing import Any

import torch

from unbroken.state import sharded, wrappers
from unbroken.state.tensors import is_plain

POINTER = "/rank_optimizer"
_SHARD = "unbroken.shard"
_TORCHAO_MIN_ELEMENTS = 4096


def is_portable(parameter: torch.Tensor, value: Any) -> bool:
    """Return True if this state of a parameter can be placed on any mesh: it is sharded like the
    parameter, or whole on every rank.
    """
    if is_plain(parameter) and is_plain(value):
        return True
    if isinstance(value, dict | list | tuple):
        return not any(map(sharded.is_distributed, _tensors(value)))
    if not torch.is_tensor(value) or not (
        sharded.is_distributed(value) or sharded.is_distributed(parameter)
    ):
        return True
    if wrappers.is_wrapper(wrappers.waited(sharded.local(value))):
        return False
    if not sharded.is_distributed(value):
        return value.shape != parameter.shape
    return value.shape == parameter.shape and sharded.box_of(value) == sharded.box_of(parameter)


def is_quantized_on_any_rank(optimizer: Any, parameter: Any) -> bool:
    """Return True if a low-bit optimizer of torchao quantizes this parameter's state on any rank.

    torchao decides by the size of each shard, so with uneven shards some ranks see no quantized
    state.
    """
    if not (hasattr(optimizer, "_subclass_zeros") and sharded.is_distributed(parameter)):
        return False
    # Work out the shapes of all ranks' shards, one mesh dimension at a time.
    shapes = {tuple(parameter.shape)}
    for count, placement in zip(parameter.device_mesh.shape, parameter.placements, strict=True):
        if (dim := getattr(placement, "dim", None)) is not None:
            shapes = {
                (*shape[:dim], length, *shape[dim + 1 :])
                for shape in shapes
                for length in _chunk_lengths(shape[dim], count)
            }
    return any(
        size >= _TORCHAO_MIN_ELEMENTS and size % optimizer.block_size == 0
        for size in map(math.prod, shapes)
    )


def _chunk_lengths(length: int, count: int) -> set[int]:
    full = -(-length // count)
    return {full, length % full} if full else {0}


def box_name(parameter: torch.Tensor) -> str:
    """Name this rank's box of a parameter."""
    box = sharded.box_of(parameter)
    return "whole" if box is None else f"{list(box.shape)} at {list(box.offsets)}"


def encode(parameter: Any, value: Any) -> Any:
    """Replace each DTensor in a parameter's state by its local part and its placement.

    Raises TypeError if it cannot be described.
    """
    if type(value) is dict:
        return {key: encode(parameter, child) for key, child in value.items()}
    if type(value) in (list, tuple):
        return type(value)(encode(parameter, child) for child in value)
    if not sharded.is_distributed(value):
        return value
    if not sharded.is_distributed(parameter) or value.device_mesh != parameter.device_mesh:
        raise TypeError(
            f"cannot store optimizer state on the mesh {value.device_mesh}, which is not its "
            "parameter's"
        )
    placements = [
        _describe(own, usual)
        for own, usual in zip(value.placements, parameter.placements, strict=True)
    ]
    return {
        _SHARD: sharded.local(value),
        "placements": placements,
        "size": value.shape,
        "stride": value.stride(),
    }


def decode(parameter: Any, value: Any) -> Any:
    """Invert `encode`."""
    if type(value) in (list, tuple):
        return type(value)(decode(parameter, child) for child in value)
    if type(value) is not dict:
        return value
    if _SHARD not in value:
        return {key: decode(parameter, child) for key, child in value.items()}
    part, spec = value[_SHARD].to(sharded.local(parameter).device), parameter._spec
    placements = tuple(
        _placement(own, usual)
        for own, usual in zip(value["placements"], parameter.placements, strict=True)
    )
    meta = spec.tensor_meta._replace(shape=value["size"], stride=value["stride"], dtype=part.dtype)
    return type(parameter)(
        part, type(spec)(spec.mesh, placements, tensor_meta=meta), requires_grad=False
    )


def _describe(placement: Any, parameters: Any) -> int | str:
    if placement == parameters:
        return "same"
    if placement.is_replicate():
        return "replicated"
    if type(placement).__name__ == "Shard":
        return int(placement.dim)
    if type(placement).__name__ == "Partial":
        return str(placement.reduce_op)
    raise TypeError(
        f"cannot store optimizer state of the placement {placement!r}; redistribute it first"
    )


def _placement(described: int | str, parameters: Any) -> Any:
    dtensor = sys.modules["torch.distributed.tensor"]
    if isinstance(described, int):
        return dtensor.Shard(described)
    if described == "same":
        return parameters
    return dtensor.Replicate() if described == "replicated" else dtensor.Partial(described)


def _tensors(value: Any) -> list[torch.Tensor]:
    if isinstance(value, Mapping):
        return _tensors(list(value.values()))
    if isinstance(value, list | tuple):
        return [tensor for child in value for tensor in _tensors(child)]
    return [value] if torch.is_tensor(value) else []
