"""The pieces under /megatron, which describe a job's layout for a restart's check and for exports.

Each is JSON. None is restored or part of the state root.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from unbroken.core.journal.records import Scope
from unbroken.state import pointers
from unbroken.state.flatten import Item, flatten

TRACKER_FILE = "latest_checkpointed_iteration.txt"
SAMPLE_COUNTERS = ("consumed_train_samples", "skipped_train_samples", "consumed_valid_samples")
FLOPS = "num_floating_point_operations_so_far"
"""Megatron's own names."""

TOP = "/megatron"

PARALLEL = f"{TOP}/parallel"
GRIDS = f"{TOP}/grids"
"""The pointer below which each tensor's `Grid` is stored, by the tensor's key."""

OBJECTS = f"{TOP}/objects"
"""The pointer below which each ShardedObject's global shape is stored, by its key."""

LAUNCH = f"{TOP}/launch"
"""The first rank's `Launch`."""


class Parallel(msgspec.Struct, frozen=True):
    """The parallel sizes that decide the blocks. A restart may change only the other sizes."""

    tensor: int
    expert_tensor: int
    pipeline: int

    def __str__(self) -> str:
        return (
            f"tensor, expert-tensor and pipeline parallel sizes {self.tensor}, "
            f"{self.expert_tensor} and {self.pipeline}"
        )


class Wrapper(msgspec.Struct, frozen=True):
    """One of Megatron's optimizers: its class, the options of its groups, and whether Adam counts
    steps for each parameter.
    """

    kind: str
    groups: list[dict[str, Any]]
    counts_per_parameter: bool


class Launch(msgspec.Struct, frozen=True):
    """What a Megatron checkpoint holds besides the state: the plain values of the arguments, the
    schedule and the optimizers.
    """

    args: dict[str, Any]
    schedule: dict[str, Any]
    wrappers: list[Wrapper]


def record(pointer: str, value: Any, scope: Scope = "logical") -> Item:
    """Return a recorded piece."""
    (item,) = flatten(
        msgspec.json.encode(value),
        pointer,
        role="recorded",
        scope=scope,
        kind="megatron",
        captured="start",
    )
    return item


def records_below(top: str, values: Mapping[str, Any]) -> list[Item]:
    """Return a piece for each value.

    No container lists them, because each pipeline stage may know other keys.
    """
    return [record(f"{top}/{pointers.token(key)}", value) for key, value in sorted(values.items())]


def plain_values(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries that JSON can hold."""
    return {name: value for name, value in values.items() if _is_plain(value)}


def _is_plain(value: Any) -> bool:
    if type(value) in (list, tuple):
        return all(map(_is_plain, value))
    return value is None or type(value) in (bool, int, float, str)
