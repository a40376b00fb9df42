"""Tell a setting that was edited in the script from one that training has changed.

A run records the settings that its script started with. At a restart, a setting that differs from
that record was edited. One that differs only from the checkpoint was changed by a scheduler or by
the loop.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch

from unbroken.core.codec.digest import text_digest
from unbroken.state import structured
from unbroken.state.flatten import has_state

Settings = dict[str, str]
"""The repr of each value by label, such as {"scheduler: step_size": "8"}."""

_MAX_DEPTH = 6
_MAX_ITEMS = 256
_MAX_CHARS = 200
_DERIVED = frozenset(
    {"params", "param_names", "base_lrs", "_last_lr", "_step_count", "last_epoch", "optimizer"}
)


def settings_of(objects: Mapping[str, Any]) -> Settings:
    """Return the plain values in the state of each object.

    The keys of `objects` are labels for the user.
    """
    return {
        f"{label}: {name}": text
        for label, value in objects.items()
        for name, text in _leaves(value, "", 0)
    }


def overridden(script: Settings, original: Settings, restored: Settings) -> list[str]:
    """Return a note for each setting that was edited in the script and then replaced by the
    checkpoint's value.
    """
    notes = []
    for name, value in script.items():
        if name not in restored or value == restored[name]:
            continue
        if original.get(name) == restored[name]:
            notes.append(
                f"{name}={value} in the script is not used, the checkpoint has {restored[name]}"
            )
        elif original.get(name) != value:
            # Training changes this setting, or its first value was not recorded.
            notes.append(
                f"{name} resumes at the checkpoint's {restored[name]}; the script initializes it "
                f"to {value}"
            )
    return notes


def _leaves(value: Any, path: str, depth: int) -> Iterator[tuple[str, str]]:
    if isinstance(value, torch.Tensor | np.generic):
        if not value.ndim:
            yield path, repr(value.item())
    elif _is_plain(value):
        text = repr(sorted(value.elements()) if isinstance(value, Counter) else value)
        yield (
            path,
            text
            if len(text) <= _MAX_CHARS
            else f"{text[:_MAX_CHARS]}... ({text_digest(text)[:8]})",
        )
    elif depth < _MAX_DEPTH and not isinstance(value, torch.nn.Module):
        value = value.state_dict() if has_state(value) else structured.as_data(value)
        children = (
            value
            if isinstance(value, dict)
            else dict(enumerate(value))
            if isinstance(value, list | tuple)
            else {}
        )
        for key, child in list(children.items())[:_MAX_ITEMS]:
            if key not in _DERIVED and not (key == "lr" and "initial_lr" in children):
                yield from _leaves(child, f"{path}.{key}" if path else str(key), depth + 1)


def _is_plain(value: Any) -> bool:
    if isinstance(value, Counter):  # the milestones of MultiStepLR
        return value.total() <= _MAX_ITEMS and all(
            type(item) is int for item in (*value, *value.values())
        )
    items = value if isinstance(value, list | tuple) else [value]
    return all(isinstance(item, int | float | str | None) for item in items)
