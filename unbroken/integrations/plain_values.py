"""Convert a trainer's counters, logs and buffers to values that a rank's state can hold, and back.

A trainer passes on whatever a script puts there, and the script has not asked us to save it. So an
odd value costs only itself: the rest is saved without it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import cache, partial, reduce
from operator import getitem
from typing import Any

import torch

from unbroken.core.codec.metrics import as_python
from unbroken.core.log import logger
from unbroken.integrations.object_values import OBJECT_KEY, ObjectCodec
from unbroken.state import pointers, scalars, tensors
from unbroken.state.discovery.graph import ABSENT
from unbroken.state.discovery.kinds import Kind, kind_of
from unbroken.state.flatten import OBJECT, flatten, has_state, view
from unbroken.state.rebuild import rebuild

LEFT_OUT = "(not stored by unbroken)"
"""Takes the place of a value that cannot be stored."""

_DICTS = (dict, OrderedDict)
_LISTS = (list, tuple)
_JSON_LEAVES = (type(None), bool, int, float, str)

_named: set[tuple[str, type]] = set()
"""The parts of a state, each with the type of a value that a warning has named in it."""


def copied(value: Any) -> Any:
    """Copy nested mappings and lists into plain dicts and lists.

    Tensors are shared, because the trainer never changes them in place.
    """
    if isinstance(value, Mapping):
        return {key: copied(inner) for key, inner in value.items()}
    return [copied(inner) for inner in value] if isinstance(value, list) else value


def filled(live: Any, saved: Any, device: torch.device) -> Any:
    """Return a restored value with its tensors on `device`. `live` is the value that it replaces.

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


def storable(value: Any, name: str, objects: ObjectCodec | None = None) -> Any:
    """Return a version of a nested state that a snapshot can hold. `with_live` undoes this.

    `objects` encodes each part that would otherwise come back with another type.

    `LEFT_OUT` takes the place of a value that cannot be stored, and a warning names the first one
    of each type. A state with only plain data is returned as it is.
    """
    return _storable(value, (name,), (), objects, {})


def _storable(
    value: Any,
    path: tuple[Any, ...],
    outer: tuple[int, ...],
    objects: ObjectCodec | None,
    encoded: dict[int, Any],
) -> Any:
    """Return `value` itself if it can be stored as it is, and otherwise its replacement.

    Args:
        path: The keys that lead to it, for warnings.
        outer: The ids of the containers around it, to notice a cycle.
        encoded: The replacements so far, by the id of their object.
    """
    kind = type(value)
    if kind is torch.Tensor and tensors.refusal(value) is None and not _is_trainable(value):
        return value
    if kind in _DICTS + _LISTS and id(value) not in outer:
        replaced = {}
        has_odd_keys = False
        for key, inner in _entries(value):
            has_odd_keys |= kind in _DICTS and type(key) is not str
            if type(inner) not in scalars.ENCODE:  # most are, and each snapshot comes here
                kept = _storable(inner, (*path, key), (*outer, id(value)), objects, encoded)
                if kept is not inner:
                    replaced[key] = kept
        if not has_odd_keys or _keeps_types(dict.fromkeys(value)):
            if not replaced:
                return value
            entries = dict(_entries(value)) | replaced
            return kind(entries if kind in _DICTS else entries.values())
    elif _keeps_types(value):
        return value
    if id(value) not in encoded:
        codec = objects or ObjectCodec()
        stored = _encode(value, path, codec, is_cycle=id(value) in outer)
        # The number tells one object in two places from two equal objects.
        encoded[id(value)] = LEFT_OUT if stored is None else stored | {"number": len(encoded)}
    return encoded[id(value)]


def _is_trainable(data: Any) -> bool:
    is_leaf = isinstance(data, torch.Tensor) and data.is_leaf
    return isinstance(data, torch.nn.Parameter) or (is_leaf and data.requires_grad)


def _keeps_types(value: Any) -> bool:
    """Return True if a snapshot gives the value and all of its parts back as they are."""
    try:
        return not has_state(value) and not any(
            item.piece.dtype == OBJECT or _is_trainable(item.data) for item in flatten(value)
        )
    except TypeError:
        return False


def _encode(
    value: Any, path: tuple[Any, ...], objects: ObjectCodec, *, is_cycle: bool
) -> dict[str, Any] | None:
    name = pointers.spell(path)
    # A restart would keep its own function, even if training has assigned another one.
    is_left = is_cycle or kind_of(value) is Kind.CODE
    stored, unsaved = (None, {name: value}) if is_left else objects.encode(name, value)
    for where, part in unsaved.items():
        if (path[0], type(part)) not in _named:
            _named.add((path[0], type(part)))
            logger.warning(
                f"{where}: this {type(part).__qualname__} cannot be stored, so "
                "a restart does not restore it. All other state is saved. If training changes "
                "it, use numbers, tensors, or an object with state_dict() and load_state_dict()."
            )
    return stored


def with_live(
    saved: Any, read_live: Callable[[], Any], objects: ObjectCodec | None = None, name: str = ""
) -> Any:
    """Undo `storable`, with the help of the values that the same state has in this process.

    `read_live` is called only for an object or for a value that was left out. The result has
    `LEFT_OUT` for a value that neither the snapshot nor this process has.
    """
    read_once = cache(read_live)
    decoded: dict[int, Any] = {}

    def live_at(path: tuple[Any, ...]) -> Any:
        # Before the first step, the script may not have made the value or its owner.
        with suppress(AttributeError, LookupError, TypeError):
            return reduce(getitem, path, read_once())
        return ABSENT

    def unused_live_at(path: tuple[Any, ...]) -> Any:
        """Return the live object to fill, or ABSENT if it was filled for another path already.

        The set-up may have one object in two places, as in `self.best = self.average`.
        """
        live = live_at(path)
        return ABSENT if any(live is one for one in decoded.values()) else live

    def visit(value: Any, path: tuple[Any, ...]) -> Any:
        kind = type(value)
        if kind is dict and OBJECT_KEY in value:
            if value["number"] not in decoded:
                decoded[value["number"]] = (objects or ObjectCodec()).decode(
                    pointers.spell((name, *path)), value, partial(unused_live_at, path)
                )
            value = decoded[value["number"]]
        elif kind in _DICTS + _LISTS:
            made = {key: visit(inner, (*path, key)) for key, inner in _entries(value)}
            return kind(made if kind in _DICTS else made.values())
        elif kind is str and value == LEFT_OUT:
            value = live_at(path)
        return LEFT_OUT if value is ABSENT else value

    return visit(saved, ())


def stored_copy(value: Any) -> Any:
    """Copy a result of `storable` as a snapshot would. `deepcopy` would run the script's code."""
    return rebuild({item.piece.pointer: (item.piece, view(item)) for item in flatten(value)})


def _entries(container: Any) -> Iterable[tuple[Any, Any]]:
    if isinstance(container, dict):
        return container.items()
    return zip(map(pointers.Index, range(len(container))), container, strict=True)
