"""Read and write the entries of containers, objects, classes, closures and modules in one way.

No property runs.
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

from unbroken.state.packing import SCALARS

SEQUENCES = (list, deque, set)


class Contents:
    """Remembers which objects some holders contain, in a form that is compared without running
    Python code for each.
    """

    def __init__(self, holders: Sequence[Any]) -> None:
        self._views = [view for holder in holders for view in _live_views(holder)]
        self._lengths = list(map(len, self._views))
        self._filled = list(compress(self._views, self._lengths))
        self._instances = [
            holder
            for holder in holders
            if type(holder).__dictoffset__ and not issubclass(type(holder), type)
        ]
        self._slotted = [
            holder for holder in holders if type(holder) is CellType or _slots_of(holder)
        ]
        self._before: list[Any] | None = list(self._read())

    def are_unchanged(self) -> bool:
        if self._before is None or list(map(len, self._views)) != self._lengths:
            return False
        return all(map(operator.is_, self._read(), self._before))

    def clear(self) -> None:
        """Let go of all objects. They count as changed then."""
        self._before = None
        for held in (self._views, self._filled, self._instances, self._slotted):
            held.clear()

    def _read(self) -> Iterator[Any]:
        # A script may assign another one.
        dicts = map(object.__getattribute__, self._instances, repeat("__dict__"))
        slots = [(*(read(holder) or {}).values(), holder) for holder in self._slotted]
        return chain(dicts, *self._filled, *slots)


def read(value: Any) -> dict[Any, Any] | None:
    """Return a copy of the entries of a dict, or of the attributes of anything else.

    None if it can have neither.
    """
    kind: Any = type(value)
    if issubclass(kind, dict):
        return dict(value.items()) if kind.__module__ == "collections" else dict(dict.items(value))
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


def is_same(one: Any, other: Any) -> bool:
    return one is other or (type(one) is type(other) and type(one) in SCALARS and one == other)


def are_identical(items: Sequence[Any], others: Sequence[Any]) -> bool:
    return len(items) == len(others) and all(map(operator.is_, items, others))


def put(holder: Any, key: Any, value: Any) -> None:
    kind: Any = type(holder)
    if issubclass(kind, dict | list | deque):
        holder[key] = value
    elif issubclass(kind, type) or kind is CellType or key in _slot_names(kind):
        (type.__setattr__ if issubclass(kind, type) else object.__setattr__)(holder, key, value)
    else:
        object.__getattribute__(holder, "__dict__")[key] = value


def drop(holder: Any, key: Any) -> None:
    kind: Any = type(holder)
    if issubclass(kind, dict):
        del holder[key]
    elif issubclass(kind, type) or kind is CellType or key in _slot_names(kind):
        (type.__delattr__ if issubclass(kind, type) else object.__delattr__)(holder, key)
    else:
        del object.__getattribute__(holder, "__dict__")[key]


def fill(sequence: Any, items: list[Any]) -> None:
    sequence.clear()
    (sequence.update if isinstance(sequence, set) else sequence.extend)(items)


def attributes_of(value: Any) -> dict[str, Any] | None:
    """Return a copy of an object's `__dict__` and slots."""
    kind: Any = type(value)
    slots = _slot_names(kind)
    if not kind.__dictoffset__ and not slots:
        return None
    found = dict(object.__getattribute__(value, "__dict__")) if kind.__dictoffset__ else {}
    for name, descriptor in slots.items():
        with contextlib.suppress(AttributeError):
            found[name] = descriptor.__get__(value)
    return found


def _live_views(holder: Any) -> list[Any]:
    kind: Any = type(holder)
    if issubclass(kind, SEQUENCES):
        return [holder]
    if issubclass(kind, dict):
        base: Any = OrderedDict if issubclass(kind, OrderedDict) else dict
        return [base.keys(holder), dict.values(holder)]
    if issubclass(kind, type):
        return [vars(holder).values()]
    return [object.__getattribute__(holder, "__dict__").values()] if kind.__dictoffset__ else []


def _slots_of(holder: Any) -> Mapping[Any, MemberDescriptorType]:
    kind: Any = type(holder)
    return _slot_names(kind)


@functools.lru_cache(maxsize=4096)
def _slot_names(kind: type) -> Mapping[Any, MemberDescriptorType]:
    bases = (base for base in kind.__mro__ if "__slots__" in vars(base))
    return {
        name: member
        for base in bases
        for name, member in vars(base).items()
        if isinstance(member, MemberDescriptorType)
    }
