"""Load a verified checkpoint into the tensors and containers that DCP's load planner requests."""

from __future__ import annotations

from typing import Any

import torch
from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner
from torch.distributed.checkpoint.planner import LoadItemType, LoadPlan, LoadPlanner, ReadItem

from unbroken.checkpoint.dcp_state import DcpSource, state_pointer
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import TensorEntry
from unbroken.core.ports import Buffer
from unbroken.core.tensors.boxes import Box
from unbroken.integrations.dcp.select import region_of
from unbroken.state import tensors, wrappers
from unbroken.state.tree import rebuild


def fill(source: DcpSource, plan: LoadPlan, planner: LoadPlanner, *, cast: bool) -> None:
    """Read the plan's items into the planner's targets.

    Holds only the requested rows of one piece at a time.

    Raises ValueError, before any change, for a tensor that cannot be filled or has another dtype
    (unless `cast`), and TypeError for a planner that needs pickles. After Damaged, some tensors may
    already be filled.
    """
    values = [item for item in plan.items if item.type == LoadItemType.BYTE_IO]
    if values:
        _require_default(planner)
    targets = [
        (item, wrappers.values_of(planner.resolve_tensor(item)).detach())
        for item in plan.items
        if item.type != LoadItemType.BYTE_IO
    ]
    entries = [_require_fit(source, item, target, cast) for item, target in targets]
    for i, box, data in source.read_regions(
        [(item.storage_index.fqn, region_of(item)) for item, _ in targets]
    ):
        _copy(data, box, entries[i], *targets[i])
    for item, target in targets:
        planner.commit_tensor(item, target)
    for item in values:
        name = item.storage_index.fqn
        _put(planner, item, rebuild(source.value(name), state_pointer(name)))


def _copy(data: Buffer, box: Box, entry: TensorEntry, item: ReadItem, target: torch.Tensor) -> None:
    try:
        tensors.check(entry.dtype, box.shape, memoryview(data))
    except ValueError as error:
        raise Damaged(state_pointer(entry.name), str(error)) from error
    place = box.slices(region_of(item))
    tensors.fill(target[place] if place else target, entry.dtype, box.shape, memoryview(data))


def _require_fit(
    source: DcpSource, item: ReadItem, target: torch.Tensor, cast: bool
) -> TensorEntry:
    name, entry = item.dest_index.fqn, source.entries[item.storage_index.fqn]
    if not isinstance(entry, TensorEntry):
        raise Damaged(state_pointer(entry.name), "is a plain value, but a tensor is expected")
    if tuple(target.shape) != tuple(item.lengths):
        raise ValueError(
            f"{name}: the planner gives a tensor of {list(target.shape)} for {list(item.lengths)} "
            "elements"
        )
    if target.dtype is not tensors.DTYPES[entry.dtype] and not cast:
        raise ValueError(
            f"{name}: stored as {entry.dtype}, wanted as {tensors.name_of(target.dtype)}: give "
            "StorageReader(..., cast=True) to convert"
        )
    if reason := tensors.unwritable(target):
        raise ValueError(f"{name} is {reason}")
    return entry


def _require_default(planner: LoadPlanner) -> None:
    own = type(planner).load_bytes
    if not isinstance(planner, DefaultLoadPlanner) or own is not DefaultLoadPlanner.load_bytes:
        raise TypeError(
            f"{type(planner).__qualname__} has a load_bytes of its own, which expects a pickle, "
            "and there is none: use torch.distributed.checkpoint.DefaultLoadPlanner, or a class "
            "that inherits its load_bytes"
        )


def _put(planner: LoadPlanner, item: ReadItem, value: Any) -> None:
    """Store a value as DefaultLoadPlanner.load_bytes does after unpickling."""
    assert isinstance(planner, DefaultLoadPlanner)
    name = item.dest_index.fqn
    if not planner.flatten_state_dict:
        planner.state_dict[name] = value
        return
    *outer, last = planner.mappings[name]
    place: Any = planner.original_state_dict
    for key in outer:
        place = place[key]
    place[last] = value
