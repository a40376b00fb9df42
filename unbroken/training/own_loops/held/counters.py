"""Find the library objects that have a counter, as SciPy's `Sobol` counts its draws.

The search for a script's state skips the objects of known libraries, but a counter in one is
state. A *counter* is an integer attribute that stands on the left of `+=` in a method of the
object's class. The method may also be in the class of the object's holder: an `Accelerator`
increments `project_configuration.iteration` for each checkpoint.

If such an object has only plain data, it is saved like one of the script's own
(`plain_counting_objects`). Any other object may describe native memory or the process, so it is not
restored. A snapshot records its counters, and a restart compares them (`LibraryCounters`).
"""

from __future__ import annotations

import dis
import functools
import inspect
import itertools
import sys
from collections.abc import Container, Iterator, Mapping
from types import MethodType
from typing import Any, NamedTuple

from torch.utils.data import DataLoader

from unbroken.core.interpreter.instances import has_dict
from unbroken.data.attribute_history import STATISTICS
from unbroken.state.discovery import origins
from unbroken.state.discovery.graph import MAX_ITEMS
from unbroken.state.discovery.kinds import Kind, kind_of

_IGNORED_PACKAGES = {*sys.stdlib_module_names, "unbroken"}
"""The counters of these packages describe files, buffers and calls, and not the training."""

_IGNORED_COUNTERS = {"Accelerator": {"step"}}
"""By class name. `Accelerator.step` counts micro-batches.

Only its remainder by the number of micro-batches in a step matters, which is 0 between two steps.
"""

_PLAIN_KINDS = (Kind.SCALAR, Kind.IMMUTABLE, Kind.TENSOR, Kind.ARRAY, Kind.GENERATOR)
_MAX_PLAIN_DEPTH = 3

_FILLER_INSTRUCTIONS = ("SWAP", "ROT_TWO", "EXTENDED_ARG")
"""Python may put these between the addition and the store of `self.count += 1`."""


def plain_counting_objects(objects: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield, with its path, each library object that has a counter and only plain data.

    Looks at the library objects in `objects`, which are by path, and at their direct attributes.
    """
    for holder_path, holder in objects.items():
        if not is_unsaved_library_object(holder):
            continue
        children = [(f"{holder_path}.{name}", child) for name, child in [*vars(holder).items()]]
        for path, value in [(holder_path, holder), *children]:
            if (
                is_unsaved_library_object(value)
                and _is_plain_data(vars(value), value)
                and _has_counter(value, type(holder))
            ):
                yield path, value


class _WatchedInteger(NamedTuple):
    """The integer `attributes[name]` of an object of class `cls`. It may be a counter."""

    path: str
    cls: Any
    attributes: dict[str, Any]
    name: str
    initial: int


class LibraryCounters:
    """Reads the counters of library objects. Create it before a restore.

    Args:
        objects: By path, all objects that the training can reach.
        saved_ids: The ids of the objects that are saved in another way.
    """

    def __init__(self, objects: Mapping[str, Any], saved_ids: Container[int]) -> None:
        # In reverse, so that an object with several paths keeps the first, which is the nearest.
        path_by_id = {
            id(value): path
            for path, value in reversed(list(objects.items()))
            if id(value) not in saved_ids and is_unsaved_library_object(value)
        }
        self._integers = [
            _WatchedInteger(f"{path}.{name}", type(objects[path]), vars(objects[path]), name, value)
            for path in path_by_id.values()
            for name, value in _integer_attributes(objects[path])
        ]

    def read(self) -> dict[str, int]:
        """Return by path the values of the counters that have moved since the constructor."""
        return {
            path: now
            for path, cls, attributes, name, initial in self._integers
            if (now := attributes.get(name)) is not initial
            and type(now) is int
            and now != initial
            and _increments(cls, name)
        }

    def differing(self, saved: Mapping[str, int]) -> list[str]:
        """Return the paths of the counters that differ from `saved`, a result of `read`."""
        now = self.read()
        return [path for path, value in saved.items() if now.get(path) != value]


def is_unsaved_library_object(value: Any) -> bool:
    """Return True for an object of a known library that nothing else saves.

    Models, optimizers, schedulers and loaders are saved in other ways.
    """
    cls: Any = type(value)
    return (
        kind_of(value) is Kind.OBJECT
        and has_dict(cls)
        and not origins.is_open_class(cls)
        and not origins.belongs_to_process(cls)
        and str(cls.__module__).partition(".")[0] not in _IGNORED_PACKAGES
        and not hasattr(cls, "state_dict")
        # Unlike `kind_of`, this also recognizes Accelerate's loaders, which override `__class__`.
        and not isinstance(value, DataLoader)
    )


def _is_plain_data(value: Any, instance: Any, depth: int = 0) -> bool:
    """Return True for scalars, tensors, arrays, generators, and small containers of these.

    Classes and the bound methods of `instance` are allowed too.
    """
    kind = kind_of(value)
    if kind in (Kind.DICT, Kind.SEQUENCE, Kind.TUPLE):
        items = dict.values(value) if kind is Kind.DICT else value
        is_small = depth < _MAX_PLAIN_DEPTH and len(items) <= MAX_ITEMS
        return is_small and all(_is_plain_data(item, instance, depth + 1) for item in list(items))
    is_own_method = type(value) is MethodType and value.__self__ is instance
    return kind in _PLAIN_KINDS or is_own_method or issubclass(type(value), type)


def _integer_attributes(instance: Any) -> Iterator[tuple[str, int]]:
    """Yield the integer attributes by name, without statistics such as `cache_hits`."""
    for name, value in vars(instance).items():
        if type(value) is int and not STATISTICS.search(name):
            yield name, value


def _has_counter(instance: Any, holder_class: Any) -> bool:
    """Return True if the object's class or its holder's class increments one of its integers."""
    classes: set[Any] = {type(instance), holder_class}
    integers = _integer_attributes(instance)
    return any(_increments(cls, name) for name, _ in integers for cls in classes)


@functools.lru_cache(maxsize=4096)
def _increments(cls: type, name: str) -> bool:
    """Return True if an attribute of this name stands on the left of `+=` in a class's methods."""
    if name in _IGNORED_COUNTERS.get(cls.__name__, ()):
        return False
    members = (member for base in cls.__mro__ for member in vars(base).values())
    methods = map(inspect.unwrap, filter(inspect.isfunction, members))
    return any(
        (store.opname, store.argval) == ("STORE_ATTR", name)
        # Python 3.10 has `INPLACE_ADD`, and later versions have `BINARY_OP` with "+=".
        and (previous.argrepr == "+=" or previous.opname == "INPLACE_ADD")
        for method in methods
        if inspect.isfunction(method) and name in method.__code__.co_names
        for previous, store in itertools.pairwise(_instructions(method))
    )


def _instructions(method: Any) -> Iterator[dis.Instruction]:
    return (one for one in dis.get_instructions(method) if one.opname not in _FILLER_INSTRUCTIONS)
