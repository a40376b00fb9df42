"""Name the objects that exist when training begins, and later find those that have changed.

An object's name is its path from a root, such as `trainer.callbacks[0]`. A restarted script builds
the same objects under the same paths, so a snapshot needs only the changes.

Walking again at every step would cost several microseconds for each attribute. So the graph keeps a
shallow copy of each *holder*: a dict, list or instance, whose *entries* (items or attributes) can
change. A pass in C compares the entries with that copy by identity, and skips the holders in which
`WriteWatch` has seen no write. Only `__dict__`, slots and containers are read, so no property runs
and no collective starts.
"""

from __future__ import annotations

import functools
import sys
import threading
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator
from itertools import chain
from types import BuiltinMethodType, FunctionType, MethodType, MethodWrapperType
from typing import Any, NamedTuple

import numpy as np
import torch

from unbroken.state import tensors
from unbroken.state.discovery import entries, functions, library_data, origins, python_containers
from unbroken.state.discovery.audit import Audit
from unbroken.state.discovery.clocks import Timers
from unbroken.state.discovery.kinds import Kind, kind_of, kind_of_class
from unbroken.state.generators import inner_generator
from unbroken.state.packing import SCALARS
from unbroken.state.write_watch import WriteWatch, can_watch

MAX_OBJECTS = 50_000

MAX_ITEMS = 1024
"""A longer container's items are left to `audit`, unless they are at most `MAX_TENSORS` tensors."""

MAX_TENSORS = 20_000

ABSENT: Any = object()
"""Stands for no value. It differs from every value."""

_BLOCK_HOLDERS = 32
_DATA = (Kind.TENSOR, Kind.ARRAY, Kind.SEQUENCE, Kind.TUPLE, Kind.DICT)
_AUDITED = (*_DATA, Kind.OBJECT)
_NO_AUDIT = Audit({})


class Holder(NamedTuple):
    """A mutable object, and its entries or items when training began."""

    value: Any
    before: dict[Any, Any] | list[Any]


class ObjectGraph:
    """The objects below some roots, by path.

    Call `add` for each root, then `walk` and `watch`. From then on, `written` lists the changed
    holders. A subclass narrows the walk through `entries_of`, `links` and `visit`. A path that
    begins with ":" names an object that is only registered, and not looked into.

    Attributes:
        with_state: The generators, input files and buffers, whose state is not in entries.
        lost: The paths of the objects that may be changing and cannot be saved.
        beyond_limits: The values that a limit has kept from the walk, by the path of their holder.
        unreadable: By path, the libraries' containers, which the walk names but does not enter.
        audit: Watches the values of those two, from `start_audit` on.
        first_classes: The class that each instance had at `start_audit`. None differs from all.
        container_attributes: The paths of each container's `__dict__`, and of what only it holds.
    """

    def __init__(self) -> None:
        self.objects: dict[str, Any] = {}
        self.holders: dict[str, Holder] = {}
        self.with_state: dict[str, Any] = {}
        self.lost: list[str] = []
        self.beyond_limits: dict[str, list[Any]] = {}
        self.unreadable: dict[str, Any] = {}
        self.audit = _NO_AUDIT
        self.container_attributes: set[str] = set()
        self.timers = Timers()
        self.first_classes: dict[str, type | None] = {}
        self._paths: dict[int, str] = {}
        self._views: dict[tensors.View, str] = {}
        self._queue: deque[str] = deque()
        self._tried: set[str] = set()

        # Reference counts, so that `release` can forget what nothing holds any more. `_children`
        # has the paths that each parent holds, by key. `_orphans` have lost their last parent.
        self._children: dict[str, dict[Any, str]] = defaultdict(dict)
        self._num_parents: Counter[str] = Counter()
        self._orphans: set[str] = set()

        # The holders are compared in blocks, and one by one only in a block that differs.
        self._blocks: list[tuple[list[str], entries.Contents]] | None = None
        self._watch = WriteWatch([])
        self._num_watched = 0
        # Each holder's index across all blocks. The first `_num_watched` are those of `_watch`.
        self._places: dict[str, int] = {}
        self._written: set[str] = set()  # a holder that has changed once stays here
        self._positions: dict[str, int] = {}  # each holder's index in the order of the walk
        self.register("torch.default_generator", torch.default_generator)

    # -- walking -----------------------------------------------------------------------------------

    def add(self, path: str, value: Any, parent: str = "", key: Any = None) -> Any:
        """Register a value that `parent` holds under `key`, and have it visited.

        Returns what the parent holds from now on.
        """
        if type(value) in SCALARS:
            return value
        is_new = id(value) not in self._paths
        if is_new and len(self.objects) > MAX_OBJECTS and kind_of(value) in _AUDITED:
            self.beyond_limits.setdefault(parent or path, []).append(value)
            return value
        path = self.register(path, value)
        self._children[parent][(path,) if key is None else key] = path
        self._num_parents[path] += 1
        if is_new and _is_library_container(value):
            self.unreadable[path] = value
        if is_new:
            self.schedule(path, parent, key)
        return value

    def register(self, path: str, value: Any) -> str:
        """Name an object without looking into it, unless it has a name. Returns its name."""
        if id(value) in self._paths:
            return self._paths[id(value)]
        while path in self.objects:
            path += "'"
        self._paths[id(value)] = path
        self.objects[path] = value
        if tensors.is_plain(value) and (view := _view_of(value)):
            self._views.setdefault(view, path)
        return path

    def schedule(self, path: str, parent: str, key: Any) -> None:
        """Have a new object visited.

        The order decides the path of an object with two parents, so stored runs depend on it.
        """
        self._queue.append(path)

    def walk(self) -> None:
        """Visit all that is scheduled."""
        while self._queue:
            path = self._queue.popleft()
            self.visit(path, self.objects[path])

    def walk_container_attributes(self) -> None:
        """Add the attributes of the script's subclasses of dict, list, deque and set.

        Call after all other walks, so that it renames nothing that a stored run refers to.
        """
        before = set(self.objects)
        while found := [
            (path, vars(value))
            for path, (value, _) in self.holders.items()
            if self._may_have_attributes(value) and f"{path}.__dict__" not in self._tried
        ]:
            for path, attributes in found:
                self._tried.add(name := f"{path}.__dict__")
                self.add(name, attributes, path)
            self.walk()
        self.container_attributes |= self.objects.keys() - before

    def _may_have_attributes(self, value: Any) -> bool:
        cls: Any = type(value)
        is_container = kind_of(value) in (Kind.DICT, Kind.SEQUENCE)
        return is_container and bool(cls.__dictoffset__) and origins.is_open_class(cls)

    def visit(self, path: str, value: Any) -> None:
        """Add what an object holds."""
        kind = kind_of(value)
        if kind in (Kind.GENERATOR, Kind.BUFFER) or (kind is Kind.FILE and _is_input_file(value)):
            self.with_state[path] = value
        elif _is_unsavable(kind, value) and path not in self.unreadable:
            self.lost.append(path)
        elif kind in (Kind.SEQUENCE, Kind.TUPLE):
            self._visit_items(path, value)
        elif kind not in (Kind.TENSOR, Kind.ARRAY):
            self.add_inner_generator(path, value)
            for name, part in self.links(value):
                self.add(f"{path}.{name}", part, path)
            self._visit_entries(path, value)

    def add_inner_generator(self, path: str, value: Any) -> None:
        """Add the random state of an object that has it outside its attributes."""
        if (generator := inner_generator(value)) is not None:
            self.add(f"{path}.state", generator, path)

    def entries_of(self, value: Any) -> dict[Any, Any] | None:
        """Return a copy of those entries of an object that may be state, or None if it is not
        looked into.
        """
        return entries.read(value)

    def is_from_project(self, code: Any) -> bool:
        """Return True for a module, class or function whose variables may be state."""
        return origins.is_from_project(code)

    def links(self, value: Any) -> Iterator[tuple[str, Any]]:
        """Yield what a value leads to, other than through its entries."""
        cls: Any = type(value)
        if cls is MethodType:
            yield "__self__", value.__self__
        elif cls is functools.partial:
            yield from (("func", value.func), ("args", value.args), ("keywords", value.keywords))
        elif cls is FunctionType:
            if "__wrapped__" in vars(value):
                yield "__wrapped__", vars(value)["__wrapped__"]
            if self.is_from_project(value):
                yield from zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
                yield from (
                    ("defaults", value.__defaults__),
                    ("keyword defaults", value.__kwdefaults__),
                )
        elif cls in (BuiltinMethodType, MethodWrapperType):
            # Such as `count().__next__`.
            if kind_of(value.__self__) in (Kind.ITERATOR, Kind.GENERATOR):
                yield "__self__", value.__self__
        elif issubclass(cls, threading.local):
            yield "__dict__", vars(value)  # that of the training thread
        elif not issubclass(cls, type) and self.is_from_project(cls):
            yield "__class__", cls

    def child_path(self, path: str, holder: Any, key: Any, position: int) -> str:
        """Return the path of an entry."""
        return path + label_of(key, position) if kind_of(holder) is Kind.DICT else f"{path}.{key}"

    def _visit_items(self, path: str, value: Any) -> None:
        # A set's items get no paths, because their order differs between processes.
        has_order = not isinstance(value, set | frozenset)
        if has_order and self._is_explored(path, items := entries.items_of(value)):
            for number, item in enumerate(items):
                self.add(f"{path}[{number}]", item, path, number)
        if kind_of(value) is Kind.SEQUENCE:  # `add` may have replaced an item
            self.holders[path] = Holder(value, entries.items_of(value))

    def _visit_entries(self, path: str, value: Any) -> None:
        found = self.entries_of(value)
        if found is None:
            return
        if kind_of(value) is not Kind.DICT or self._is_explored(path, found.values()):
            for position, (key, child) in enumerate(found.items()):
                found[key] = self.add(self.child_path(path, value, key, position), child, path, key)
        self.holders[path] = Holder(value, found)

    def _is_explored(self, path: str, items: Any) -> bool:
        """Return True if a container's items get paths. If not, leave them to the audit."""
        if len(items) <= MAX_ITEMS:
            return True
        kind = kind_of(next(iter(items)))
        if kind is Kind.TENSOR and len(items) <= MAX_TENSORS:
            return True
        if not SCALARS.issuperset(map(type, items)):
            self.beyond_limits[path] = list(items)
        return False

    def start_audit(self, ignored_ids: Iterable[int] = ()) -> None:
        """Begin to watch what lies beyond the limits. Call once, after all walks."""
        roots = self.beyond_limits | {path: [one] for path, one in self.unreadable.items()}
        named = self._paths.keys() - map(id, self.unreadable.values())
        global_generator = id(np.random.mtrand._rand)  # SciPy's distributions refer to it
        self.audit = Audit(roots, chain(named, ignored_ids, [global_generator]))
        self.beyond_limits, self.unreadable = {}, {}
        self.first_classes = {
            path: type(value)
            for path, value in self.objects.items()
            if kind_of(value) in (Kind.OBJECT, Kind.MODULE)
        }

    # -- looking up --------------------------------------------------------------------------------

    def path_of(self, value: Any) -> str | None:
        return self._paths.get(id(value))

    def path_of_view(self, tensor: torch.Tensor) -> str | None:
        """Return the path of a tensor with the same memory, such as the parameter behind an entry
        of `state_dict()`.
        """
        view = _view_of(tensor)
        path = self._views.get(view)
        return path if path in self.objects and _view_of(self.objects[path]) == view else None

    def of_type(self, cls: Any) -> Iterator[tuple[str, Any]]:
        """Yield the objects that the walk has met, nearest first."""
        return (
            (path, value)
            for path, value in self.objects.items()
            if issubclass(type(value), cls) and not path.startswith(":")
        )

    # -- changes -----------------------------------------------------------------------------------

    def watch(self, excluded: Iterable[str] = ()) -> None:
        """Look for writes. Call once, after the walk. `excluded` always count as written."""
        self._positions = {path: position for position, path in enumerate(self.holders)}
        self._written = set(excluded)
        watched = {
            path: value
            for path, (value, _) in self.holders.items()
            if can_watch(value) and not entries.has_slots(value)
        }
        # `written` compares the unwatched holders at every call, so they go into the last blocks.
        paths = [*watched, *(path for path in self.holders if path not in watched)]
        self._places = {path: place for place, path in enumerate(paths)}
        self._watch = WriteWatch(list(watched.values()))
        self._num_watched = len(watched)
        self._blocks = [
            self._block(paths[start : start + _BLOCK_HOLDERS])
            for start in range(0, len(paths), _BLOCK_HOLDERS)
        ]

    def written(self) -> list[str]:
        """Return the paths of the holders that may differ from what they were, in the order of the
        walk.
        """
        assert self._blocks is not None
        suspects = {place // _BLOCK_HOLDERS for place in self._watch.written()}
        if self._num_watched < len(self._places):
            suspects.update(range(self._num_watched // _BLOCK_HOLDERS, len(self._blocks)))
        for number in suspects:
            paths, contents = self._blocks[number]
            if not contents.are_unchanged():
                self._written.update(
                    path for path in paths if path in self.holders and self.has_changed(path)
                )
                self._blocks[number] = self._block(paths)
        return sorted(
            filter(self.holders.__contains__, self._written), key=self._positions.__getitem__
        )

    def has_changed(self, path: str) -> bool:
        """Return True if a holder has other contents than when training began."""
        value, before = self.holders[path]
        if isinstance(before, list):
            return not entries.are_identical(entries.items_of(value), before)
        now = self.entries_of(value) or {}
        return not entries.are_identical([*now, *now.values()], [*before, *before.values()])

    def changed_classes(self) -> dict[str, type]:
        """Return by path the classes that the script has assigned to a `__class__`.

        Libraries assign some too, as when a lazy layer gets its weights. They do so again.
        """
        first = self.first_classes
        now = list(map(type, map(self.objects.__getitem__, first)))
        if now == list(first.values()):
            return {}
        return {
            path: cls
            for (path, before), cls in zip(first.items(), now, strict=True)
            if cls is not before and cls is not getattr(before, "cls_to_become", None)
            if self.is_from_project(cls) or functions.address_of(cls)
        }

    def _block(self, paths: list[str]) -> tuple[list[str], entries.Contents]:
        paths = [path for path in paths if path in self.holders and path not in self._written]
        return paths, entries.Contents([self.holders[path].value for path in paths])

    # -- letting go --------------------------------------------------------------------------------

    def release(self, path: str, keys: Iterable[Any] | None = None) -> None:
        """Drop the first values of these entries of a holder, or of all, and count them as changed.

        A script that replaces a tensor expects its memory to be freed. So a tensor, an array or a
        container that has no other parent is forgotten at once, and saved by value if it appears
        elsewhere. Parameters and all other objects keep their paths until `forget_orphans`.
        """
        self._written.add(path)
        before = self.holders[path].before
        if isinstance(before, list):
            before[:] = [ABSENT]
            keys = [key for key in self._children[path] if type(key) is int]
        else:
            keys = list(before if keys is None else keys)
            before.update(dict.fromkeys(keys, ABSENT))
        self._unlink(path, keys)

    def forget_orphans(self, referenced: Iterable[str]) -> None:
        """Forget the released objects, except those that have moved to another place."""
        kept = set(referenced)
        while unused := self._orphans - kept:
            self._orphans -= unused
            for path in unused:
                self.forget(path)

    def forget(self, path: str) -> None:
        """Drop all references to an object."""
        del self._paths[id(self.objects.pop(path))]
        self.with_state.pop(path, None)
        self.first_classes.pop(path, None)
        if self.holders.pop(path, None) and self._blocks is not None:
            if self._places[path] < self._num_watched:
                self._watch.forget(self._places[path])
            self._blocks[self._places[path] // _BLOCK_HOLDERS][1].clear()
        self._unlink(path, list(self._children[path]))

    def _unlink(self, parent: str, keys: list[Any]) -> None:
        children = self._children[parent]
        for path in [children.pop(key) for key in keys if key in children]:
            self._num_parents[path] -= 1
            if self._num_parents[path] or path.startswith(":") or path not in self.objects:
                continue
            kind = kind_of(self.objects[path])
            is_parameter = kind is Kind.TENSOR and self.objects[path].requires_grad
            if kind in _DATA and not is_parameter:
                self.forget(path)
            else:
                self._orphans.add(path)


def label_of(key: Any, position: int) -> str:
    """Return the part of a path for a dict's entry, such as `['loss']`.

    A key that is no scalar is named by its position, because its repr may hold a memory address.
    """
    return f"[{key!r}]" if type(key) in SCALARS else f"[#{position}]"


def _is_library_container(value: Any) -> bool:
    cls: Any = type(value)
    if cls in python_containers.CLASSES:
        return python_containers.may_be_state(value)
    is_object = kind_of_class(cls) is Kind.OBJECT
    return library_data.is_stamped_class(cls) or (is_object and origins.is_container_class(cls))


def _view_of(tensor: torch.Tensor) -> Any:
    return (
        tensors.view_key(tensor)
        if tensors.refusal(tensor) is None and not tensor.is_nested
        else None
    )


def _is_input_file(file: Any) -> bool:
    return not file.closed and file.readable() and file.seekable() and not file.writable()


def _is_unsavable(kind: Kind, value: Any) -> bool:
    """Return True for a value whose state a snapshot cannot hold.

    Examples are a file that is both read and written, a writable memory map, a pipe and an
    iterator.
    """
    if kind is Kind.FILE:
        return (
            not value.closed
            and value.readable()
            and value.writable()
            and value not in (sys.stdout, sys.stderr)
            and type(value) not in library_data.STREAMS
        )
    if kind is Kind.ARRAY and isinstance(value, np.memmap):
        return value.mode != "r" and bool(value.flags.writeable)
    return kind in (Kind.EXTERNAL, Kind.ITERATOR)
