"""Save the attributes that a library's callback changes in training, whether or not its own state
has them.

Lightning's ModelCheckpoint, for example, notes in `_last_checkpoint_saved` that it has saved, and
otherwise writes another `last.ckpt`. The search for held state covers only the attributes that a
script has added, so this module covers the rest, by one rule for all trainers:

- An attribute with plain data is saved once it differs from what the set-up has made.
- Readings of a clock, credentials and long logs are left out.
- A callback that holds anything else, such as a progress bar or a tracker's client, is left out.
  Its flags and numbers may describe that object, which a restart creates anew.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

import torch

from unbroken.core.interpreter.restore_parts import restore_value
from unbroken.integrations.plain_values import storable, stored_copy, with_live
from unbroken.state import packing
from unbroken.state.discovery import origins
from unbroken.state.discovery.clocks import Timers
from unbroken.state.discovery.entries import is_same
from unbroken.state.discovery.graph import ABSENT, MAX_ITEMS
from unbroken.state.discovery.kinds import Kind, kind_of
from unbroken.training.own_loops.held.roots import named_by_class

_CREDENTIAL = re.compile(r"(?i)token$|secret|password|api_?key")
_CONTAINERS = (Kind.DICT, Kind.SEQUENCE, Kind.TUPLE)


class PrivateState:
    """Saves and restores the attributes that library code assigns on a trainer's callbacks.

    Create it before the restore, so that it sees the values that the set-up has made.

    Args:
        callbacks: The trainer's callbacks.
        own_state: Returns a callback's own state. A container in it is not saved a second time.
    """

    def __init__(
        self, callbacks: Iterable[Any], own_state: Callable[[Any], Mapping[str, Any]]
    ) -> None:
        self._timers = Timers()
        self._callbacks = named_by_class(callbacks)
        self._watched: dict[str, dict[str, Any]] = {}
        """By callback and attribute, the set-up's value. A container's is encoded."""
        self._own_state = own_state
        for label, callback in self._callbacks.items():
            cls: Any = type(callback)
            names = sorted(origins.library_attributes(cls))
            initial = {name: vars(callback).get(name, ABSENT) for name in names}
            if initial and not any(map(_is_handle, initial.values())):
                self._watched[label] = {
                    name: packing.encode(value) if kind_of(value) in _CONTAINERS else value
                    for name, value in initial.items()
                    if not _CREDENTIAL.search(name)
                }

    def state(self) -> dict[str, Any]:
        """Return the changed attributes by callback, as "values" and as "packed" containers."""
        found = {}
        for label, initial in list(self._watched.items()):
            attributes = vars(self._callbacks[label])
            changed = {
                name: attributes[name]
                for name, before in initial.items()
                if attributes.get(name, before) is not before
            }
            if changed and (state := self._encode(label, changed)):
                found[label] = state
        return dict(storable(found, "callbacks")) if found else found

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore what `state` returned. Call after the start-up hooks, which may reset it."""
        for label, state in saved.items():
            if label in self._callbacks:
                assign = partial(_assign, self._callbacks[label], state)
                restore_value(f"the callback {label}", assign)

    def _encode(self, label: str, changed: Mapping[str, Any]) -> dict[str, Any]:
        """Encode a callback's changed attributes.

        A container that cannot or need not be saved is not watched any more. Nor is the whole
        callback, once it holds a handle such as a progress bar.
        """
        initial = self._watched[label]
        values, packed = {}, {}
        for name, value in changed.items():
            kind = kind_of(value)
            if _is_handle(value):
                del self._watched[label]
                return {}
            if kind in _CONTAINERS:
                if (data := packing.encode(value)) == initial[name]:
                    continue
                if data is None or _num_items(value) > MAX_ITEMS or self._is_own(label, value):
                    del initial[name]
                else:
                    packed[name] = data
            elif kind in (Kind.SCALAR, Kind.IMMUTABLE) or type(value) is torch.Tensor:
                is_time = self._timers.clock_of(f"{label}.{name}", value) is not None
                if not is_time and not is_same(value, initial[name]):
                    values[name] = value.detach() if kind is Kind.TENSOR else value
        return {"values": values, "packed": packed} if values or packed else {}

    def _is_own(self, label: str, value: Any) -> bool:
        """Return True if the callback's own state, such as its `state_dict`, has this object."""
        return any(value is one for one in self._own_state(self._callbacks[label]).values())


def _assign(callback: Any, state: Mapping[str, Any]) -> None:
    values = with_live(stored_copy(state["values"]), partial(vars, callback))
    packed = {name: packing.decode(data) for name, data in state["packed"].items()}
    vars(callback).update(values | packed)


def _is_handle(value: Any) -> bool:
    """Return True for a value that is neither data nor a part of the callback's configuration."""
    match kind_of(value):
        case Kind.SCALAR | Kind.IMMUTABLE | Kind.TENSOR | Kind.MODULE:
            return False
        case Kind.CODE:  # a tracker's callback keeps the tracker's package
            return not callable(value)
        case Kind.DICT | Kind.SEQUENCE | Kind.TUPLE:
            return packing.encode(value) is None
    # ModelCheckpoint's file system has no state.
    is_file_system = any(base.__name__ == "AbstractFileSystem" for base in type(value).__mro__)
    return value is not ABSENT and not is_file_system


def _num_items(value: Any) -> int:
    if kind_of(value) not in _CONTAINERS:
        return 1
    items = list(value.values() if isinstance(value, dict) else value)
    return len(items) if packing.are_plain(items) else sum(map(_num_items, items))
