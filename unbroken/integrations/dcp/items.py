"""Convert a save plan of `torch.distributed.checkpoint` (DCP) to pieces, for our DCP writers.

A tensor becomes a shard. Any other value, which DCP would pickle, becomes a tree of typed pieces.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from msgspec import UNSET
from torch.distributed.checkpoint.planner import SavePlan, SavePlanner, WriteItem, WriteItemType

from unbroken.checkpoint.dcp_state import state_pointer
from unbroken.checkpoint.node_state import LazyShard
from unbroken.checkpoint.placement import holdings_of
from unbroken.checkpoint.protocol import Holdings
from unbroken.core.journal.records import Piece
from unbroken.core.limits import MAX_POINTER_CHARS
from unbroken.core.tensors.boxes import Box
from unbroken.state import tensors, wrappers
from unbroken.state.tensors import host_bytes
from unbroken.state.tree import Item, flatten, view
from unbroken.store.packs.parts import AnyPart, LatePart


def items_of(plan: SavePlan, planner: SavePlanner) -> list[Item]:
    """Return the pieces of one rank's plan with their live values.

    Raises:
        TypeError: A value cannot be stored.
        ValueError: The plan is inconsistent.
    """
    found: list[Item] = []
    for item in plan.items:
        if item.type == WriteItemType.BYTE_IO:
            found += _value_items(item.index.fqn, _looked_up(planner, item))
        else:
            found.append(_tensor_item(item, planner.resolve_data(item)))
    return found


def parts_of(plan: SavePlan, planner: SavePlanner) -> list[AnyPart | LazyShard]:
    """Return `items_of` as input for a `NodeState`. Tensors are copied only as they are written."""
    return [
        LatePart(item.piece, item.nbytes, partial(view, item))
        if item.piece.offsets is UNSET
        else LazyShard(item.piece, partial(_read, item))
        for item in items_of(plan, planner)
    ]


def planned_holdings(plans: Sequence[SavePlan]) -> list[Holdings]:
    """Return the tensor shards that each rank will write. Raises ValueError if some are missing."""
    missing: dict[str, int] = {}
    for item in (item for plan in plans for item in plan.items):
        if (about := item.tensor_data) is not None:
            missing[item.index.fqn] = missing.get(
                item.index.fqn, math.prod(about.size)
            ) - math.prod(about.chunk.sizes)
    for name, num in missing.items():
        if num > 0:
            raise ValueError(
                f"{name}: {num} elements are not in the plan: all ranks of the tensor's mesh must "
                "save together"
            )
    return [
        holdings_of(_piece_of(item) for item in plan.items if item.tensor_data is not None)
        for plan in plans
    ]


def _looked_up(planner: SavePlanner, item: WriteItem) -> Any:
    look_up = getattr(planner, "lookup_object", None)
    if look_up is None:
        raise TypeError(
            f"{type(planner).__qualname__} has no lookup_object(index), and its pickled bytes are "
            "not stored: derive it from torch.distributed.checkpoint.DefaultSavePlanner"
        )
    return look_up(item.index)


def _value_items(name: str, value: Any) -> list[Item]:
    try:
        return flatten(value, state_pointer(name))
    except TypeError as error:
        raise TypeError(
            str(error).replace(f'state["{name}"]', name).replace(f"state.{name}", name)
        ) from None


def _tensor_item(item: WriteItem, value: Any) -> Item:
    name, about = item.index.fqn, item.tensor_data
    if not isinstance(value, torch.Tensor) or about is None or about.chunk is None:
        raise TypeError(
            f"{name}: the planner returned {type(value).__qualname__}, expected a tensor with "
            "chunk metadata"
        )
    value = wrappers.values_of(value)
    if wrappers.is_wrapper(value):
        remedy = (
            "save it with unbroken.follow, a trainer callback or a Store, which keep its inner "
            "tensors"
        )
        raise TypeError(
            f"{name}: cannot store a {type(value).__qualname__} as a box of plain values: {remedy}"
        )
    if reason := tensors.refusal(value):
        raise TypeError(f"{name}: cannot store {reason}")
    piece = _piece_of(item)
    if (tuple(value.shape), value.dtype) != (piece.shape, about.properties.dtype):
        given = f"{tensors.name_of(value.dtype)}{list(value.shape)}"
        raise ValueError(
            f"{name}: the planner announced a shard of {piece.dtype}{list(piece.shape)}, but "
            f"returned {given}"
        )
    return Item(piece, value.detach())


def _piece_of(item: WriteItem) -> Piece:
    name, about = item.index.fqn, item.tensor_data
    assert about is not None
    pointer = state_pointer(name)
    if len(pointer) + 24 * len(about.size) > MAX_POINTER_CHARS:
        raise TypeError(f"{name[:200]}: a name of more than {MAX_POINTER_CHARS} characters")
    dtype = str(about.properties.dtype).removeprefix("torch.")
    shape, offsets, size = (
        tuple(map(int, numbers)) for numbers in (about.chunk.sizes, about.chunk.offsets, about.size)
    )
    return Piece(
        pointer=pointer, dtype=dtype, shape=shape, kind="tensor", global_shape=size, offsets=offsets
    )


def _read(item: Item, box: Box) -> memoryview:
    """Return the bytes of a box of a shard, without a copy if it is contiguous on the CPU."""
    assert isinstance(item.data, torch.Tensor) and item.piece.offsets is not UNSET
    return host_bytes(item.data[box.slices(Box(item.piece.offsets, item.piece.shape))])
