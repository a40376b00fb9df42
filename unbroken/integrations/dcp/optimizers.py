"""Match optimizer state to parameters by name when loading through torch.distributed.checkpoint.

`get_state_dict()` keys optimizer state by parameter name and needs no help.
`optimizer.state_dict()` keys it by position, so reordering parameters of equal shape swaps their
moments. It is also empty before the first step, and DCP loads only the keys that it is given.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner
from torch.distributed.checkpoint.planner import LoadPlan, LoadPlanner

from unbroken.checkpoint.dcp_state import DcpSource, state_pointer
from unbroken.core.errors import LayoutMismatch
from unbroken.core.journal.records import TensorEntry
from unbroken.state.tree import rebuild

_FIRST_GROUP = "param_groups.0.params"
_GET_STATE_DICT = "torch.distributed.checkpoint.state_dict.get_state_dict()"


def match_by_name(
    saved: DcpSource, plan: LoadPlan, planner: LoadPlanner
) -> tuple[LoadPlan, list[str]]:
    """Return a plan that reads each parameter's own optimizer state, and warnings about state that
    cannot be matched.

    Raises:
        LayoutMismatch: A named parameter moved to another group, or moved and has no stored state
            of the same shape.
    """
    if not isinstance(planner, DefaultLoadPlanner):
        return plan, []
    live, notes = planner.state_dict, []
    # Keys are flat, such as "optim.param_groups.0.params". Each prefix is one optimizer's.
    for prefix in [
        key.removesuffix(_FIRST_GROUP)
        for key in live
        if str(key).endswith(_FIRST_GROUP) and key in saved.entries
    ]:
        state, names = f"{prefix}state.", f"{prefix}param_groups.0.param_names"
        params = live[prefix + _FIRST_GROUP]
        if not isinstance(params, list) or not any(key.startswith(state) for key in saved.entries):
            continue
        if not any(str(key).startswith(state) for key in live):
            notes.append(
                f"{prefix}state is in the checkpoint but was not loaded, because the optimizer "
                f"has no state to load into yet. Use {_GET_STATE_DICT}, which creates it."
            )
        elif any(isinstance(param, int) for param in params):
            if names in live and names in saved.entries:
                plan = _renumbered(saved, plan, live, prefix)
            elif moved := _reordered_tensor(saved, live):
                notes.append(
                    f"{moved} is not in the position it was saved in, and {prefix}state is stored "
                    "by position, so it may be loaded into the wrong parameters. Restore the "
                    f"order, or save and load with {_GET_STATE_DICT}."
                )
    return plan, notes


def _renumbered(saved: DcpSource, plan: LoadPlan, live: Mapping[str, Any], prefix: str) -> LoadPlan:
    """Redirect the reads of an optimizer that was built from `named_parameters()`."""
    lists = {
        key
        for key in live
        if key.startswith(f"{prefix}param_groups.") and key.endswith((".params", ".param_names"))
    }
    lists &= saved.entries.keys()
    stored = _positions({key: rebuild(saved.value(key), state_pointer(key)) for key in lists})
    current = _positions({key: live[key] for key in lists})
    if all(stored.get(name, position) == position for name, position in current.items()):
        return plan  # nothing moved; renamed parameters load by position, as in PyTorch
    if strays := sorted(
        name
        for name, (group, _) in current.items()
        if name not in stored or stored[name][0] != group
    ):
        raise LayoutMismatch(
            f"{current[strays[0]][0]} did not contain {strays[0]!r} when it was saved. Restore "
            "the parameter groups.",
            mismatched=tuple(strays),
        )
    sources = {number: stored[name][1] for name, (_, number) in current.items()}
    state, items = f"{prefix}state.", []
    for item in plan.items:
        key = item.storage_index.fqn
        number, _, field = key.removeprefix(state).partition(".")
        if key.startswith(state) and number in sources:
            source = f"{state}{sources[number]}.{field}"
            entry = saved.entries.get(source)
            if entry is None or getattr(entry, "shape", None) != getattr(
                saved.entries[key], "shape", None
            ):
                raise LayoutMismatch(
                    f"{key} must be loaded from {source}, which is missing or has another shape",
                    mismatched=(key,),
                )
            items.append(
                dataclasses.replace(
                    item, storage_index=dataclasses.replace(item.storage_index, fqn=source)
                )
            )
        elif key not in lists:  # the live order of the parameters stays
            items.append(item)
    return dataclasses.replace(plan, items=items)


def _positions(lists: Mapping[str, Any]) -> dict[str, tuple[str, str]]:
    """Map each parameter name to its group and number.

    Return {} if names repeat, as they can when two models share an optimizer.
    """
    groups = [key.removesuffix(".param_names") for key in lists if key.endswith(".param_names")]
    pairs = [
        (name, (group, str(number)))
        for group in groups
        for name, number in zip(
            lists[f"{group}.param_names"], lists[f"{group}.params"], strict=True
        )
    ]
    return dict(pairs) if len(dict(pairs)) == len(pairs) else {}


def _reordered_tensor(saved: DcpSource, live: Mapping[str, Any]) -> str | None:
    """Find a tensor that changed places with another of the same shape in the same state dict.

    The index keeps the saved order only among tensors written by the same ranks, so other swaps go
    unnoticed.
    """
    positions = {key: position for position, key in enumerate(live)}
    previous: dict[object, int] = {}
    for key, entry in saved.entries.items():
        if (
            isinstance(entry, TensorEntry)
            and entry.shards
            and entry.path
            and "state" not in entry.path
            and key in positions
        ):
            peers = entry.path[:-1], entry.shape, tuple(shard.node for shard in entry.shards)
            if positions[key] < previous.get(peers, -1):
                return key
            previous[peers] = positions[key]
    return None
