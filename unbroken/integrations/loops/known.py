"""The objects that exist when the training loop begins. A restarted script builds them again, so a snapshot refers to them by path.

They are found from the loop's live variables and from the globals of the project's modules. Each keeps a shallow copy of its entries,
and a snapshot holds only the entries that differ from it.
"""

from __future__ import annotations

import array
import ctypes
import functools
import io
import os
import queue
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from itertools import chain
from types import BuiltinMethodType, FunctionType, MethodType, MethodWrapperType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.optim import Optimizer, lr_scheduler
from torch.utils.data import DataLoader, Dataset

from unbroken.integrations.loops import holders
from unbroken.integrations.loops.cursors import Cursor, is_raw_iterator
from unbroken.state import tensors
from unbroken.state.generators import KINDS

MAX_OBJECTS = 50_000

MAX_ITEMS = 1024
"""A longer container is data or a log. Its items are not looked into, unless they are tensors."""

MAX_TENSORS = 20_000

SCALARS = frozenset({bool, int, float, str, bytes, type(None)})
BUFFERS = (bytearray, array.array, ctypes.Array, ctypes.Structure, ctypes._SimpleCData)

_SAVED_BY_OTHERS = (nn.Module, Optimizer, torch.Tensor, np.ndarray, torch.amp.GradScaler, lr_scheduler.LRScheduler)


class Holder(NamedTuple):
    """A mutable object, and its entries or items when the loop began."""

    value: Any
    before: dict[Any, Any] | list[Any]


class Known:
    """Walks the objects. An iterator among them is replaced by a cursor, in its holder or in `variables`.

    Args:
        variables: The live variables of the loop's frame.
        namespace: That frame's globals if it is a module's, whose other variables are dead.

    Attributes:
        with_state: The generators, files and buffers, whose state is not in entries.
        places: The holder and the key of each tensor and array. The holder of a variable is None.
        lost: The paths of the objects that can be changing and cannot be saved.
    """

    def __init__(self, variables: Mapping[str, Any], namespace: Mapping[str, Any] | None) -> None:
        self.objects: dict[str, Any] = {}
        self.holders: dict[str, Holder] = {}
        self.with_state: dict[str, Any] = {}
        self.places: dict[str, tuple[Any, Any]] = {}
        self.lost: list[str] = []
        self._paths: dict[int, str] = {id(torch.default_generator): "torch.default_generator"}
        self.objects["torch.default_generator"] = torch.default_generator
        self._cursors: dict[int, Cursor] = {}
        self._namespace = namespace
        self._todo: deque[tuple[str, Any]] = deque()

        self.variables = {name: self._add(name, value, None, name) for name, value in variables.items()}
        self._walk()
        for name, module in list(sys.modules.items()):
            if issubclass(type(module), ModuleType) and holders.is_projects(module):
                self._add(name.replace("__mp_main__", "__main__"), module, None, None)
        self._walk()
        self._views = {key: path for path, value in self.of_type(torch.Tensor) if tensors.is_plain(value) if (key := _view_of(value))}
        self._name_members()

    def path_of(self, value: Any) -> str | None:
        return self._paths.get(id(value))

    def path_of_view(self, tensor: torch.Tensor) -> str | None:
        """Return the path of a tensor with the same memory, such as the parameter behind an entry of `state_dict()`."""
        path = self._views.get(_view_of(tensor) or ())
        return path if path is not None and _view_of(self.objects[path]) == _view_of(tensor) else None

    def of_type(self, kind: Any) -> Iterator[tuple[str, Any]]:
        """Yield the objects that the walk has met, nearest first."""
        return ((path, value) for path, value in self.objects.items() if issubclass(type(value), kind) and not path.startswith(":"))

    def _add(self, path: str, value: Any, holder: Any, key: Any) -> Any:
        """Name a value, and return what its holder has from now on."""
        if is_raw_iterator(value):
            value = self._as_cursor(path, value, holder, key)
        is_file_name = type(value) is str and os.sep in value  # a restart may have chosen another output folder
        if (type(value) in SCALARS and not is_file_name) or id(value) in self._paths or len(self.objects) > MAX_OBJECTS:
            return value
        while path in self.objects:
            path += "'"
        self._paths[id(value)], self.objects[path] = path, value
        if issubclass(type(value), torch.Tensor | np.ndarray):
            self.places[path] = holder, key
        self._todo.append((path, value))
        return value

    def _as_cursor(self, path: str, iterator: Any, holder: Any, key: Any) -> Any:
        if key is None or issubclass(type(holder), tuple | set):
            self.lost.append(path)
            return iterator
        if id(iterator) not in self._cursors:
            self._cursors[id(iterator)] = Cursor().start(iterator)
        cursor = self._cursors[id(iterator)]
        if holder is not None:
            holders.put(holder, key, cursor)
        return cursor

    def _walk(self) -> None:
        while self._todo:
            path, value = self._todo.popleft()
            kind = type(value)
            if kind in KINDS or issubclass(kind, BUFFERS) or _is_input_file(value):
                self.with_state[path] = value
            elif _is_unsavable(value):
                self.lost.append(path)
            elif kind is Cursor:
                self._add(f"{path}.origin", value.origin, None, None)
            elif issubclass(kind, (*holders.SEQUENCES, tuple)):
                self._sequence(path, value)
            elif not issubclass(kind, _SAVED_BY_OTHERS):
                self._object(path, value)

    def _sequence(self, path: str, value: Any) -> None:
        if _is_looked_into(value) and not isinstance(value, set):  # the order of a set differs between processes
            for number, item in enumerate(list(value)):
                self._add(f"{path}[{number}]", item, value, number)
        if not isinstance(value, tuple):
            self.holders[path] = Holder(value, list(value))

    def _object(self, path: str, value: Any) -> None:
        for name, part in _parts(value):
            self._add(f"{path}.{name}", part, None, None)
        is_loops_module = issubclass(type(value), ModuleType) and vars(value) is self._namespace
        entries = None if is_loops_module else holders.entries_of(value)
        if entries is None:
            return
        is_dict, is_dataset = issubclass(type(value), dict), issubclass(type(value), Dataset)
        children = entries if not is_dict or _is_looked_into(entries.values()) else {}
        for number, (key, child) in enumerate(children.items()):
            if is_dataset and type(child) not in KINDS and not issubclass(type(child), Dataset):  # the rest is data or a cache
                continue
            label = f"[{key!r}]" if type(key) in SCALARS else f"[#{number}]"
            entries[key] = self._add(path + (label if is_dict else f".{key}"), child, value, key)
        self.holders[path] = Holder(value, entries)

    def _name_members(self) -> None:
        """Name the layers and tensors of modules, because a variable may come to refer to one."""
        for path, module in list(self.of_type(nn.Module)):
            for name, member in chain(module.named_modules(), module.named_parameters(), module.named_buffers()):
                if id(member) not in self._paths:
                    inner = self._paths[id(member)] = f":{path}.{name}"
                    self.objects[inner] = member
                    if tensors.is_plain(member) and (key := _view_of(member)):
                        self._views.setdefault(key, inner)

    @property
    def loaders(self) -> dict[str, DataLoader[Any]]:
        return dict(self.of_type(DataLoader))


def _view_of(tensor: torch.Tensor) -> Any:
    return tensors.view_key(tensor) if tensors.refusal(tensor) is None and not tensor.is_nested else None


def _is_looked_into(items: Any) -> bool:
    return len(items) <= MAX_ITEMS or (len(items) <= MAX_TENSORS and isinstance(next(iter(items)), torch.Tensor))


def _parts(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield what a value leads to, other than through its entries."""
    kind: Any = type(value)
    if kind is MethodType:
        yield "__self__", value.__self__
    elif kind is functools.partial:
        yield from (("func", value.func), ("args", value.args), ("keywords", value.keywords))
    elif kind is FunctionType:
        if "__wrapped__" in vars(value):
            yield "__wrapped__", vars(value)["__wrapped__"]
        if holders.is_projects(value):
            yield from zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
            yield from (("defaults", value.__defaults__), ("keyword defaults", value.__kwdefaults__))
    elif kind in (BuiltinMethodType, MethodWrapperType) and not issubclass(type(value.__self__), ModuleType):
        if is_raw_iterator(value.__self__) or type(value.__self__) in KINDS:  # such as `count().__next__`
            yield "__self__", value.__self__
    elif not issubclass(kind, type) and holders.is_projects(kind):
        yield "__class__", kind


def _is_input_file(value: Any) -> bool:
    return issubclass(type(value), io.IOBase) and not value.closed and value.readable() and value.seekable() and not value.writable()


def _is_unsavable(value: Any) -> bool:
    """Return True for what the script can both write and read, and what lies outside its objects."""
    kind = type(value)
    if issubclass(kind, io.IOBase):
        return not value.closed and value.readable() and value.writable() and value not in (sys.stdout, sys.stderr)
    if issubclass(kind, np.memmap):
        return value.mode != "r" and bool(value.flags.writeable)
    is_queue = issubclass(kind, queue.Queue | queue.SimpleQueue) or kind.__module__ == "multiprocessing.queues"
    return is_queue or kind.__module__ in ("sqlite3", "shelve", "_hashlib", "_blake2", "mmap")
