"""Read and write the *entries* of any object: a dict's items, or anything else's attributes.

Discovery treats containers, instances, classes, closures and modules alike through these functions.
No property runs, and no method of a container's subclass: its `__setitem__` may expect another
value than it stores, and its `__iter__` may shuffle.
"""

from __future__ import annotations

import contextlib
import functools
import operator
from collections import OrderedDict, deque
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, compress, repeat
from types import CellType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any

from unbroken.core.interpreter.instances import has_dict
from unbroken.state.packing import SCALARS

SEQUENCES = (list, deque, set)


class Contents:
    """Tells cheaply whether any of some *holders*, such as dicts, lists or instances, has changed.

    It keeps live views of the holders, such as `dict.values()`, and one flat list of the objects
    that those showed at first. The two are compared by identity, without a Python call for each.
    """

    def __init__(self, holders: Sequence[Any]) -> None:
        self._views = [view for holder in holders for view in _live_views(holder)]
        self._lengths = list(map(len, self._views))
        self._filled = list(compress(self._views, self._lengths))
        self._instances = [
            holder
            for holder in holders
            if has_dict(type(holder)) and not issubclass(type(holder), type)
        ]
        self._slotted = list(filter(has_slots, holders))
        self._before: list[Any] | None = list(self._read())

    def are_unchanged(self) -> bool:
        if self._before is None or list(map(len, self._views)) != self._lengths:
            return False
        return all(map(operator.is_, self._read(), self._before))

    def clear(self) -> None:
        """Drop all references. From now on, `are_unchanged` returns False."""
        self._before = None
        for held in (self._views, self._filled, self._instances, self._slotted):
            held.clear()

    def _read(self) -> Iterator[Any]:
        # Each `__dict__` is compared too, because a script may replace it.
        dicts = map(object.__getattribute__, self._instances, repeat("__dict__"))
        slots = [(*(read(holder) or {}).values(), holder) for holder in self._slotted]
        return chain(dicts, *self._filled, *slots)


def read(value: Any) -> dict[Any, Any] | None:
    """Return a copy of the entries of a dict, or of the attributes of anything else.

    None if it can have neither.
    """
    kind: Any = type(value)
    if issubclass(kind, dict):
        return dict(base_of(value).items(value))
    if kind is CellType:
        with contextlib.suppress(ValueError):
            return {"cell_contents": value.cell_contents}
        return {}
    if issubclass(kind, type | ModuleType | FunctionType):
        return {
            name: child
            for name, child in vars(value).items()
            if not name.startswith(("__", "_abc"))
        }
    return attributes_of(value)


def items_of(sequence: Any) -> list[Any]:
    """Return a copy of the items of a list, deque, set or tuple."""
    return list(base_of(sequence).__iter__(sequence))


def base_of(container: Any) -> Any:
    """Return the base class that holds a container's content, such as `dict` for a `Counter`."""
    cls: Any = type(container)
    return base_of_class(cls)


def is_same(one: Any, other: Any) -> bool:
    """Return True for the same object, or for equal scalars of the same type."""
    return one is other or (type(one) is type(other) and type(one) in SCALARS and one == other)


def are_identical(items: Sequence[Any], others: Sequence[Any]) -> bool:
    return len(items) == len(others) and all(map(operator.is_, items, others))


def put(holder: Any, key: Any, value: Any) -> None:
    kind: Any = type(holder)
    if issubclass(kind, dict | list | deque):
        base_of(holder).__setitem__(holder, key, value)
    elif issubclass(kind, type) or kind is CellType or key in slot_names(kind):
        (type.__setattr__ if issubclass(kind, type) else object.__setattr__)(holder, key, value)
    else:
        object.__getattribute__(holder, "__dict__")[key] = value


def drop(holder: Any, key: Any) -> None:
    kind: Any = type(holder)
    if issubclass(kind, dict):
        base_of(holder).__delitem__(holder, key)
    elif issubclass(kind, type) or kind is CellType or key in slot_names(kind):
        (type.__delattr__ if issubclass(kind, type) else object.__delattr__)(holder, key)
    else:
        del object.__getattribute__(holder, "__dict__")[key]


def assign(holder: Any, live: Mapping[Any, Any], wanted: Mapping[Any, Any]) -> None:
    """Change a holder's entries from `live` to `wanted`, in a dict also in their order."""
    if isinstance(holder, dict) and not begins_with(wanted, live):
        base_of(holder).clear(holder)
        live = {}
    for key in live.keys() - wanted.keys():
        if not isinstance(live[key], ModuleType):  # an import has added it to its package
            drop(holder, key)
    for key, value in wanted.items():
        if key not in live or live[key] is not value:
            put(holder, key, value)


def begins_with(wanted: Mapping[Any, Any], live: Mapping[Any, Any]) -> bool:
    """Return True if the keys of `live` are the first keys of `wanted`, in the same order.

    The keys may be tensors, for which `==` gives no bool.
    """
    return len(live) <= len(wanted) and all(map(is_same, live, wanted))


def attributes_of(value: Any) -> dict[str, Any] | None:
    """Return a copy of an object's `__dict__` and slots."""
    kind: Any = type(value)
    slots = slot_names(kind)
    if not has_dict(kind) and not slots:
        return None
    found = dict(object.__getattribute__(value, "__dict__")) if has_dict(kind) else {}
    for name, descriptor in slots.items():
        with contextlib.suppress(AttributeError):
            found[name] = descriptor.__get__(value)
    return found


class _SequenceView:
    """Like a dict's view, for a subclass of a sequence."""

    def __init__(self, sequence: Any) -> None:
        self._sequence = sequence

    def __len__(self) -> int:
        return int(base_of(self._sequence).__len__(self._sequence))

    def __iter__(self) -> Iterator[Any]:
        return iter(items_of(self._sequence))


@functools.lru_cache(maxsize=4096)
def base_of_class(cls: type) -> type:
    bases = (OrderedDict, dict, *SEQUENCES, tuple, frozenset)
    return next((base for base in bases if issubclass(cls, base)), cls)


def _live_views(holder: Any) -> list[Any]:
    kind: Any = type(holder)
    if issubclass(kind, SEQUENCES):
        return [holder if kind in SEQUENCES else _SequenceView(holder)]
    if issubclass(kind, dict):
        return [base_of(holder).keys(holder), dict.values(holder)]
    if issubclass(kind, type):
        return [vars(holder).values()]
    return [object.__getattribute__(holder, "__dict__").values()] if has_dict(kind) else []


def has_slots(holder: Any) -> bool:
    """Return True if an object has attributes outside its `__dict__`."""
    kind: Any = type(holder)
    return kind is CellType or bool(slot_names(kind))


@functools.lru_cache(maxsize=4096)
def slot_names(kind: type) -> Mapping[Any, MemberDescriptorType]:
    bases = (base for base in kind.__mro__ if "__slots__" in vars(base))
    return {
        name: member
        for base in bases
        for name, member in vars(base).items()
        if isinstance(member, MemberDescriptorType)
    }
