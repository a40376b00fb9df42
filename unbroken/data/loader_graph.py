"""Find the objects in a loader whose state decides what its next batches are.

A sampler may count epochs in an attribute, and a dataset's transform may draw from a random number
generator in a global. A resume yields the same batches only if both are restored. `OrderState` and
`DatasetState` save such state, and `LoaderGraph` finds it for them in two walks:

1. The constructor follows attributes and short containers, breadth first. The objects that it finds
   are the *members*, whose attributes are read for each batch.
2. `other_generators`, which `OrderState` calls once afterwards, follows everything else, such as
   closures and globals. It looks only for generators.

Neither walk enters a *closed* object, such as a model, a trainer or a pandas table (`_is_closed`).
"""

from __future__ import annotations

import contextlib
import random
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
from torch.utils.data import Dataset

from unbroken.state.discovery import entries, origins
from unbroken.state.discovery.graph import ObjectGraph, label_of
from unbroken.state.discovery.kinds import Kind, kind_of

MAX_MEMBERS = 256
"""The most members of a graph, and the length up to which a container counts as short.

Further objects are only searched once, for the generators that they hold at that time.
"""

_LEAVES = (Kind.SCALAR, Kind.TENSOR, Kind.ARRAY)
_MAX_SAMPLE_DEPTH = 4
_CLOSED_PACKAGES = {
    "datasets",
    "litdata",
    "lightning",
    "logging",
    "multiprocessing",
    "pandas",
    "streaming",
    "threading",
    "unbroken",
}


class LoaderGraph(ObjectGraph):
    """The objects that can be reached from some roots, such as a dataset and a collate function.

    In the base class, `add` names and queues each new object, and `walk` calls `visit` for each
    queued one. `visit` decides what to add next, and collects the generators in `with_state`.

    Args:
        dataset: If given, the roots are samplers, and no dataset is looked into.

    Attributes:
        members: The objects of the first walk, by class name and number. Paths would change with
            the number of processes, for which frameworks add wrappers. Checkpoints hold these keys.
    """

    def __init__(self, roots: Iterable[Any], dataset: Any = None) -> None:
        super().__init__()
        self.members: dict[str, Any] = {}
        self._dataset = dataset
        self._counts: Counter[str] = Counter()
        self._postponed: list[str] = []
        self._is_second_walk = False
        # The walks skip an object that is already registered. These are the dataset and the global
        # generators of `random` and NumPy. The path ":" is only a placeholder.
        for saved_elsewhere in (dataset, vars(random)["_inst"], vars(np.random.mtrand)["_rand"]):
            self.register(":", saved_elsewhere)
        for number, root in enumerate(roots):
            self.add(str(number), root)
        self.walk()

    def other_generators(self) -> dict[str, Any]:
        """Run the second walk, and return the CPU generators that are not an attribute of a member,
        by path. They are in containers, `__slots__`, closures, classes and globals.
        """
        self._is_second_walk = True
        for path in self._postponed:
            self.visit(path, self.objects[path])
        for key, member in self.members.items():
            self._add_parts(key, member)
        self.walk()
        owned = {id(value) for member in self.members.values() for value in vars(member).values()}
        return {
            path: generator
            for path, generator in self.with_state.items()
            if id(generator) not in owned
        }

    @property
    def unsearched(self) -> list[str]:
        """The first path at which the limit of objects has ended the walk, if it has."""
        return list(self.beyond_limits)[:1]

    def add(self, path: str, value: Any, parent: str = "", key: Any = None) -> Any:
        return value if _is_sample(value) else super().add(path, value, parent, key)

    def visit(self, path: str, value: Any) -> None:
        if kind_of(value) is Kind.GENERATOR:
            # A forked loader worker cannot read an accelerator's generator.
            if str(getattr(value, "device", "cpu")) == "cpu":
                self.with_state[path] = value
        elif self._is_second_walk:
            self._add_parts(path, value)
        elif isinstance(value, MethodType):
            self.add(path, value.__self__)
        elif isinstance(value, partial):
            self._add_items(path, [value.func, *value.args, *value.keywords.values()])
        elif len(self.members) == MAX_MEMBERS:
            self._postponed.append(path)
        elif _is_container(value) and len(value) <= MAX_MEMBERS:
            self._add_items(path, _items_of(value))
        elif self._is_member(value):
            self._add_member(value)
        else:
            self._postponed.append(path)

    def is_from_project(self, code: Any) -> bool:
        """Return True if the closures, globals and class attributes of `code` are searched.

        Unlike the base class, this includes installed packages other than the known libraries,
        because only generators are saved from them.
        """
        return str(code.__module__).partition(".")[0] not in origins.LIBRARIES

    def _is_member(self, value: Any) -> bool:
        if (
            _is_container(value)
            or kind_of(value) in (Kind.CODE, Kind.MODULE)
            or self._is_closed(value)
        ):
            return False
        return hasattr(value, "__dict__")

    def _is_closed(self, value: Any) -> bool:
        """Return True for an object whose attributes are not searched. A sampler's always are."""
        if "Sampler" in type(value).__name__:
            return False
        if type(value).__module__.partition(".")[0] in _CLOSED_PACKAGES:
            return True
        if self._dataset is not None and isinstance(value, Dataset):
            return True
        if kind_of(value) is Kind.MODULE:  # a transform has no parameters
            return next(value.parameters(), None) is not None
        # A whole Hugging Face Trainer.
        return isinstance(value, ModuleType) or "callback_handler" in getattr(value, "__dict__", ())

    def _add_member(self, value: Any) -> None:
        name = type(value).__name__
        key = f"{name} {self._counts[name]}"
        self._counts[name] += 1
        self.members[key] = value
        for attribute, part in list(vars(value).items()):
            self.add(f"{key}.{attribute}", part)

    def _add_items(self, path: str, items: Iterable[Any]) -> None:
        for number, item in enumerate(items):
            self.add(f"{path}[{number}]", item)

    def _add_parts(self, path: str, value: Any) -> None:
        # Any object may be here, and the job would run without us (I23).
        with contextlib.suppress(Exception):
            for name, part in self._parts(value):
                self.add(f"{path}.{name}", part)

    def _parts(self, value: Any) -> Iterator[tuple[Any, Any]]:
        if _is_container(value):
            yield from (
                (number, item) for number, item in enumerate(_items_of(value)) if may_draw(item)
            )
            return
        if self._is_closed(value):
            # The one exception is the user's function from `datasets.Dataset.set_transform`.
            yield "transform", vars(value).get("_format_kwargs", {}).get("transform")
            return
        yield from self.links(value)
        if type(value) in (staticmethod, classmethod):
            yield "__func__", value.__func__
        elif kind_of(value) is not Kind.CODE:
            yield from (entries.read(value) or {}).items()
        elif type(value) is FunctionType and self.is_from_project(value):
            for name in origins.names_in(value.__code__):
                yield from _drawing_parts(name, value.__globals__.get(name))
        elif isinstance(value, type) and self.is_from_project(value):
            yield from ((name, part) for name, part in vars(value).items() if name != "__init__")
            yield "__bases__", value.__bases__


def objects_below(loader: Any) -> list[Any]:
    """Return the loader and the objects that its attributes lead to."""
    return list(LoaderGraph([loader]).members.values())


def ids_below(loader: Any) -> set[int]:
    """Return the ids of a loader's objects, and of the data and the generators in
    their attributes.
    """
    objects = objects_below(loader)
    values = [
        value
        for owner in objects
        for value in vars(owner).values()
        if kind_of(value) is not Kind.MODULE
    ]
    in_tuples = [item for value in values if type(value) is tuple for item in value[:MAX_MEMBERS]]
    return set(map(id, (loader, *objects, *values, *in_tuples)))


def _is_container(value: Any) -> bool:
    return issubclass(type(value), list | tuple | dict)


def _items_of(container: Any) -> Iterable[Any]:
    items: Iterable[Any] = container.values() if isinstance(container, dict) else container
    return items


def _drawing_parts(name: str, value: Any) -> list[tuple[str, Any]]:
    """Return a global if it may draw, or else its items that may, as in a cache of transforms."""
    found = [(name, value)]
    if type(value) in (dict, list, tuple) and len(value) <= MAX_MEMBERS:
        items = value.items() if type(value) is dict else enumerate(value)
        found = [(name + label_of(key, place), one) for place, (key, one) in enumerate(items)]
    return [(path, one) for path, one in found if may_draw(one)]


def may_draw(value: Any) -> bool:
    """Return True for a generator, a dataset or a transform.

    Any other item of a long container is a sample.
    """
    return kind_of(value) in (Kind.GENERATOR, Kind.DATA) or callable(value)


def _is_sample(value: Any, depth: int = 0) -> bool:
    """Return True for plain data, which gets no path.

    A long container is judged by its first item.
    """
    if not _is_container(value) or depth == _MAX_SAMPLE_DEPTH:
        return kind_of(value) in _LEAVES
    if len(value) > MAX_MEMBERS:
        return not may_draw(next(iter(_items_of(value))))
    return all(_is_sample(item, depth + 1) for item in _items_of(value))
