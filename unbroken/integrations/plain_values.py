"""Convert a trainer's counters, logs and buffers to values that a rank's state can hold, and back.

A trainer passes on whatever a script puts there, and the script has not asked us to save it. So an
odd value costs only itself: the rest is saved without it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import reduce
from operator import getitem
from typing import Any

import torch

from unbroken.core.codec.metrics import as_python
from unbroken.core.log import logger
from unbroken.state import pointers, scalars, tensors
from unbroken.state.flatten import flatten

LEFT_OUT = "(not stored by unbroken)"
"""Takes the place of a value that cannot be stored."""

_DICTS = (dict, OrderedDict)
_LISTS = (list, tuple)
_JSON_LEAVES = (type(None), bool, int, float, str)

_named: set[tuple[str, type]] = set()
"""The parts of a state, each with the type of a value that a warning has named in it."""


def copied(value: Any) -> Any:
    """Containers are copied, and are plain ones; a tensor in them is never changed in place."""
    if isinstance(value, Mapping):
        return {key: copied(inner) for key, inner in value.items()}
    return [copied(inner) for inner in value] if isinstance(value, list) else value


def filled(live: Any, saved: Any, device: torch.device) -> Any:
    """Move the tensors in `saved` to the device.

    Live dicts are filled in place, because some are defaultdicts.
    """
    if torch.is_tensor(saved):
        return saved.to(device)
    if isinstance(saved, list):
        return [filled(None, inner, device) for inner in saved]
    if not isinstance(saved, dict):
        return saved
    live = live if isinstance(live, dict) else {}
    entries = {key: filled(live.get(key), value, device) for key, value in saved.items()}
    live.clear()
    live.update(entries)
    return live


def as_json(value: Any, _outer: tuple[int, ...] = ()) -> Any:
    """Return a logged value in JSON's types: arrays as numbers or lists, other objects as text."""
    if type(value) in _JSON_LEAVES:
        return value
    if id(value) in _outer:
        return LEFT_OUT
    outer = (*_outer, id(value))
    if isinstance(value, Mapping):
        return {str(key): as_json(inner, outer) for key, inner in value.items()}
    if isinstance(value, _LISTS):
        return [as_json(inner, outer) for inner in value]
    converted = as_python(value, any_shape=True)
    if type(converted) is not type(value):  # Python has no type for a long double
        return as_json(converted, outer)
    with suppress(Exception):  # of the object's own `__str__`
        return value if isinstance(value, int | float | str) else str(value)
    return LEFT_OUT


def storable(value: Any, name: str) -> Any:
    """Return a state with `LEFT_OUT` in place of each value that cannot be stored.

    A warning names the first value of each type. A state without one is returned as it is.
    """
    return _storable(value, (name,), ())


def _storable(value: Any, path: tuple[Any, ...], outer: tuple[int, ...]) -> Any:
    kind = type(value)
    if kind is torch.Tensor and tensors.refusal(value) is None:
        return value
    if kind in _DICTS + _LISTS and id(value) not in outer:
        replaced = {}
        has_odd_keys = False
        for key, inner in _entries(value):
            has_odd_keys |= kind in _DICTS and type(key) is not str
            if type(inner) not in scalars.ENCODE:  # most are, and each snapshot comes here
                kept = _storable(inner, (*path, key), (*outer, id(value)))
                if kept is not inner:
                    replaced[key] = kept
        if replaced:
            entries = dict(_entries(value)) | replaced
            value = kind(entries if kind in _DICTS else entries.values())
        if not has_odd_keys:
            return value
    try:
        flatten(value)
    except TypeError:
        if (path[0], kind) not in _named:
            _named.add((path[0], kind))
            logger.warning(
                f"WARNING: {pointers.spell(path)}: this {kind.__qualname__} cannot be stored, so "
                "a restart does not restore it. All other state is saved. If training changes "
                "it, use numbers, tensors, or an object with state_dict() and load_state_dict()."
            )
        return LEFT_OUT
    return value


def with_live(saved: Any, read_live: Callable[[], Any]) -> Any:
    """Undo `storable`: put in the values that the same state has in this process.

    `read_live` is called only for a value that was left out. The mark stays if it has none.
    """

    def visit(value: Any, path: tuple[Any, ...]) -> Any:
        kind = type(value)
        if kind in _DICTS + _LISTS:
            made = {key: visit(inner, (*path, key)) for key, inner in _entries(value)}
            return kind(made if kind in _DICTS else made.values())
        if kind is str and value == LEFT_OUT:
            # Before the first step, the script may not have made the value or its owner.
            with suppress(AttributeError, LookupError, TypeError):
                return reduce(getitem, path, read_live())
        return value

    return visit(saved, ())


def _entries(container: Any) -> Iterable[tuple[Any, Any]]:
    if isinstance(container, dict):
        return container.items()
    return zip(map(pointers.Index, range(len(container))), container, strict=True)
