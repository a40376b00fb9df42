"""Find the libraries' objects that count: SciPy's `Sobol` its draws, Accelerate its checkpoints.

A counter is an integer that the class of its object increments, or that of the object's holder. If
the object has only plain data, it is saved like one of the script's. Any other may describe native
memory or the process. Snapshots only record its counters, and a restart compares them.
"""

from __future__ import annotations

import dis
import functools
import inspect
import itertools
import sys
from collections.abc import Container, Iterator, Mapping
from types import MethodType
from typing import Any

from torch.utils.data import DataLoader

from unbroken.data.attribute_history import STATISTICS
from unbroken.state.discovery import origins
from unbroken.state.discovery.graph import MAX_ITEMS
from unbroken.state.discovery.kinds import Kind, kind_of

_OF_THE_PROCESS = {*sys.stdlib_module_names, "unbroken"}
"""The counters of these packages describe files, buffers and calls."""

_OF_ACCUMULATION = {"Accelerator": {"step"}}
"""Only its remainder by the number of micro-batches matters, which is 0 between two steps."""

_PLAIN = (Kind.SCALAR, Kind.IMMUTABLE, Kind.TENSOR, Kind.ARRAY, Kind.GENERATOR)
_MAX_DEPTH = 3


def plain_counting_objects(objects: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield by path those among `objects`, and in the libraries' objects among them, that count and
    have only plain data.
    """
    for path, value in objects.items():
        if not _is_left_out(value):
            continue
        below = ((f"{path}.{name}", child) for name, child in [*vars(value).items()])
        for place, one in [(path, value), *below]:
            if _is_left_out(one) and _is_plain(vars(one), one) and _counts(one, type(value)):
                yield place, one


class LibraryCounters:
    """The counters of the libraries' objects. Create it before a restore.

    Args:
        objects: By path, all that the training can reach.
        saved_ids: The objects that an adapter saves.
    """

    def __init__(self, objects: Mapping[str, Any], saved_ids: Container[int]) -> None:
        watched = {
            id(value): (path, vars(value))
            for path, value in reversed(list(objects.items()))  # the nearest path names it
            if id(value) not in saved_ids and _is_left_out(value)
        }
        self._first: list[tuple[str, Any, dict[str, Any], str, int]] = [
            (f"{path}.{name}", type(objects[path]), attributes, name, value)
            for path, attributes in watched.values()
            for name, value in _integers(attributes)
        ]

    def read(self) -> dict[str, int]:
        """Return, by path, the counters that have moved."""
        return {
            path: now
            for path, kind, attributes, name, first in self._first
            if (now := attributes.get(name)) is not first
            and type(now) is int
            and now != first
            and _increments(kind, name)
        }

    def differing(self, saved: Mapping[str, int]) -> list[str]:
        """Return the paths of those that are not as in a result of `read`."""
        now = self.read()
        return [path for path, value in saved.items() if now.get(path) != value]


def _is_left_out(value: Any) -> bool:
    """Models, optimizers, schedulers and loaders are saved in other ways."""
    kind: Any = type(value)
    return (
        kind_of(value) is Kind.OBJECT
        and bool(kind.__dictoffset__)
        and not origins.is_open_class(kind)
        and not origins.belongs_to_process(kind)
        and str(kind.__module__).partition(".")[0] not in _OF_THE_PROCESS
        and not hasattr(kind, "state_dict")
        and not isinstance(value, DataLoader)  # or a stand-in for one
    )


def _is_plain(value: Any, owner: Any, depth: int = 0) -> bool:
    kind = kind_of(value)
    if kind in (Kind.DICT, Kind.SEQUENCE, Kind.TUPLE):
        items = dict.values(value) if kind is Kind.DICT else value
        is_small = depth < _MAX_DEPTH and len(items) <= MAX_ITEMS
        return is_small and all(_is_plain(item, owner, depth + 1) for item in list(items))
    is_own_method = type(value) is MethodType and value.__self__ is owner
    return kind in _PLAIN or is_own_method or issubclass(type(value), type)


def _integers(attributes: Mapping[str, Any]) -> Iterator[tuple[str, int]]:
    for name, value in attributes.items():
        if type(value) is int and not STATISTICS.search(name):
            yield name, value


def _counts(value: Any, holder: Any) -> bool:
    kinds: set[Any] = {type(value), holder}
    return any(_increments(kind, name) for name, _ in _integers(vars(value)) for kind in kinds)


@functools.lru_cache(maxsize=4096)
def _increments(kind: type, name: str) -> bool:
    """Return True if an attribute of this name stands on the left of `+=` in a class's methods."""
    if name in _OF_ACCUMULATION.get(kind.__name__, ()):
        return False
    members = (member for base in kind.__mro__ for member in vars(base).values())
    methods = map(inspect.unwrap, filter(inspect.isfunction, members))
    return any(
        (store.opname, store.argval) == ("STORE_ATTR", name)
        and (previous.argrepr == "+=" or previous.opname == "INPLACE_ADD")
        for method in methods
        if inspect.isfunction(method) and name in method.__code__.co_names
        for previous, store in itertools.pairwise(filter(_matters, dis.get_instructions(method)))
    )


def _matters(instruction: dis.Instruction) -> bool:
    return instruction.opname not in ("SWAP", "ROT_TWO", "EXTENDED_ARG")
