"""Reach this rank's share of a parameter that DeepSpeed's ZeRO 3 has partitioned.

The share is in the attribute `ds_tensor`. The parameter itself is empty, or a temporary gathered
copy, so a snapshot must read `shard_of(parameter)` instead.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakValueDictionary

import torch
import torch.distributed as dist
from torch import nn

from unbroken.core.tensors.boxes import Box

_shards: WeakValueDictionary[int, nn.Parameter] = WeakValueDictionary()
"""The results of `shard_of`, by the id of their parameter.

Weak, because a shard would keep memory alive that the engine has offloaded.
"""


def is_partitioned(parameter: torch.Tensor) -> bool:
    """Return True for a parameter of ZeRO 3."""
    return getattr(parameter, "ds_tensor", None) is not None


def has_partitions(model: nn.Module) -> bool:
    """Return True if ZeRO 3 partitions any parameter of the model."""
    return any(map(is_partitioned, model.parameters()))


def full_shape(parameter: Any) -> torch.Size:
    """Return the shape that a parameter has in a forward pass."""
    return torch.Size(parameter.ds_shape if is_partitioned(parameter) else parameter.shape)


def full_form(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor to compare shapes and dtypes with: a meta tensor for a partitioned parameter,
    and otherwise the tensor itself.
    """
    return (
        torch.empty(full_shape(tensor), dtype=tensor.dtype, device="meta")
        if is_partitioned(tensor)
        else tensor
    )


def box_of(parameter: Any) -> Box:
    """Return the elements of the flattened parameter that this rank holds."""
    share = parameter.ds_tensor.ds_numel
    start = min(dist.get_rank(parameter.ds_process_group) * share, parameter.ds_numel)
    return Box((start,), (min(share, parameter.ds_numel - start),))


def shard_of(parameter: Any) -> torch.Tensor:
    """Return a view of this rank's elements, as a parameter.

    Tied parameters get the same object. Other tensors are returned unchanged.
    """
    if not is_partitioned(parameter):
        unchanged: torch.Tensor = parameter
        return unchanged
    values = parameter.ds_tensor.detach()[: box_of(parameter).volume]
    shard = _shards.get(id(parameter))
    if shard is None or shard.data_ptr() != values.data_ptr():
        shard = _shards[id(parameter)] = nn.Parameter(values, requires_grad=False)
        vars(shard)["_shard_of"] = parameter
    return shard.requires_grad_(parameter.requires_grad)


def parameter_of(tensor: torch.Tensor) -> torch.Tensor:
    """Invert `shard_of`."""
    found: torch.Tensor = vars(tensor).get("_shard_of", tensor)
    return found
