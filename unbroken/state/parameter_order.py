"""Match optimizer state to parameters by name in a `Store`.

`optimizer.state_dict()` numbers parameters by position. When a state holds both a module and its
optimizer, a save also records the name behind each position. The record is not part of the state
root, and checkpoints without it are matched by position.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec
import torch

from unbroken.core.errors import Damaged
from unbroken.core.limits import MAX_DEPTH
from unbroken.state import names, pointers, structured
from unbroken.state.flatten import Item, flatten, has_state
from unbroken.state.rebuild import Pieces

POINTER = "/#parameter_order"
"""No dict key has this token, so it cannot collide with the user's state."""

Order = dict[str, list[dict[str, bool]]]
"""By the pointer of the optimizer: `requires_grad` by parameter name for each group.

A parameter of no module has the name "".
"""


def record(state: Any) -> list[Item]:
    """Return the piece that names the parameters of the optimizers in `state`, if any can
    be named.
    """
    known = {id(parameter): name for name, parameter in named_parameters(state).items()}
    if not known:
        return []
    order = {
        pointer: [
            {known.get(id(p), ""): p.requires_grad for p in group["params"]}
            for group in value.param_groups
        ]
        for pointer, value in objects(state)
        if isinstance(value, torch.optim.Optimizer)
    }
    return (
        flatten(msgspec.json.encode(order).decode(), POINTER, role="recorded", kind="naming")
        if order
        else []
    )


def recorded(pieces: Pieces) -> Order:
    """Read what `record` stored."""
    try:
        return (
            msgspec.json.decode(bytes(pieces[POINTER][1]), type=Order) if POINTER in pieces else {}
        )
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Damaged(POINTER, "is not a table of parameter names") from error


def named_parameters(state: Any) -> dict[str, torch.nn.Parameter]:
    """Return the parameters of all modules in `state`.

    A tied parameter appears under each of its names.
    """
    return {
        f"{pointer}/{name}": parameter
        for pointer, value in objects(state)
        if isinstance(value, torch.nn.Module)
        for name, parameter in names.parameters(value).items()
    }


def objects(value: Any, pointer: str = "", depth: int = 0) -> Iterator[tuple[str, Any]]:
    """Yield the outermost objects that have a `state_dict`, with their pointers."""
    if has_state(value):
        yield pointer, value
    elif depth < MAX_DEPTH and isinstance(value, list | tuple):
        for i, child in enumerate(value):
            yield from objects(child, f"{pointer}/{i}", depth + 1)
    elif depth < MAX_DEPTH:
        children = value if isinstance(value, dict) else structured.describe(value) or {}
        for key, child in children.items():
            yield from objects(child, f"{pointer}/{pointers.token(key)}", depth + 1)
