"""`LoopGraph`: the objects that the script's set-up has made, each with a stable name.

When the outermost training loop is entered, this walks everything that the loop's live variables
and the globals of the project's modules lead to. Each object gets a *path*, such as
"trainer.meters". A restart runs the same set-up, and so gets the same paths. A snapshot can
therefore refer to these objects by path, and store only how they have changed.

A *holder* is a mutable object among them, such as a dict or an instance. The graph keeps a shallow
copy of each holder's initial contents. The *audit* watches the objects that get no path, such as
the records in a long list (see `state.discovery.audit`).
"""

from __future__ import annotations

import os
import socket
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from itertools import chain
from types import CellType, FunctionType, ModuleType
from typing import Any, NamedTuple, cast
from weakref import WeakKeyDictionary

import torch
from torch import nn
from torch.optim import Optimizer, lr_scheduler
from torch.utils.data import DataLoader, Dataset

from unbroken.data.dataset_state import is_tracked
from unbroken.data.loader_graph import objects_below
from unbroken.integrations.loops.cursors import Cursor, is_raw_iterator
from unbroken.integrations.loops.sites import SOURCES
from unbroken.state.discovery import entries, origins
from unbroken.state.discovery.graph import MAX_ITEMS, MAX_OBJECTS, ObjectGraph, label_of
from unbroken.state.discovery.kinds import Kind, kind_of
from unbroken.state.discovery.selected import NO_VARIABLES, Variables
from unbroken.state.discovery.sizes import LargeVariables
from unbroken.state.packing import SCALARS
from unbroken.training.own_loops.held.initial_entries import InitialEntries
from unbroken.training.own_loops.held.tags import tags_of
from unbroken.training.own_loops.held.unsaved_data import UnsavedData

_SAVED_BY_OTHERS = (nn.Module, Optimizer, torch.amp.GradScaler, lr_scheduler.LRScheduler)
"""The walk names objects of these classes but does not enter them. Other code saves their state."""

_LIBRARY_ATTRIBUTES = {
    "Accelerator": (
        "step",
        "gradient_state",
        "scaler",
        "_models",
        "_optimizers",
        "_schedulers",
        "_dataloaders",
        "_custom_objects",
    ),
    "GradientState": ("sync_gradients",),
    "DataLoaderAdapter": ("iteration", "base_dataloader"),
    "AcceleratedScheduler": ("scheduler",),
    "Fabric": ("_strategy",),
    "Strategy": ("_precision",),
    "Precision": ("scaler",),
    "_FabricDataLoader": ("_num_iter_calls", "_dataloader"),
    "DeepSpeedDataLoader": ("data_sampler", "dataset", "data"),
    "RepeatingLoader": ("loader", "data_iter"),
    "Loader": ("root",),  # torchdata's, which reads from nodes
    "BaseNode": ("source", "source_nodes", "epoch", "_epoch", "_started"),
    "Subset": ("dataset", "indices"),
    "WeightedRandomSampler": ("weights",),
    "SobolEngine": ("num_generated", "quasi"),
    "DistributedSampler": ("epoch",),
    "tqdm": ("n", "last_print_n", "iterable"),
}
"""The attributes that the walk follows in libraries' objects, by the name of a base class.

They lead to models, optimizers and loaders, or hold a position in the data. Stored runs refer to
these attributes. Other state in a library needs no entry: see `training.own_loops.held`.
"""

_ENDLESS_LOADERS = ("RepeatingLoader",)
"""The library classes that make a new iterator for each epoch, where no hook sees it."""

_LOADER_ATTRIBUTES = ("dataset", "collate_fn")


class Location(NamedTuple):
    """Where the set-up has left a value: the holder, and the key, index or attribute name in it.

    For a variable, `holder` is None and `key` is the variable's name.
    """

    holder: Any
    key: Any


class LoopGraph(ObjectGraph):
    """The objects that exist when a training loop begins, by path. `opening` creates the graph.

    The *walk* is the search through those objects. It replaces each plain iterator that it finds
    with a `Cursor`, which counts its items. In a holder, it does so in place. For a variable, the
    cursor is in `variables`, and the caller must assign it in the frame.

    Args:
        variables: The live variables of the loop's frame.
        namespace: The frame's globals, if the loop is at the top level of a module. That module is
            not walked, because its other variables are never read again.
        selected: The variables that the user has added or excluded with `UNBROKEN_VARIABLES`.
        engine_classes: More classes that the walk does not enter, because Megatron-Core's support
            saves them.

    Attributes:
        variables: The variables' values at the start of the loop.
        tensor_locations: Where each tensor and array was found, by path.
        savable_loaders: A cache of whether a snapshot can hold each loader that the loop has built.
        has_endless_loader: Whether an instance of `_ENDLESS_LOADERS` has been wrapped in a cursor.
        cursors: The cursors that the walk has made, by their iterator's id.
        large: Warns of variables that make snapshots large.
    """

    def __init__(
        self,
        variables: Mapping[str, Any],
        namespace: Mapping[str, Any] | None,
        selected: Variables = NO_VARIABLES,
        engine_classes: tuple[type, ...] = (),
    ) -> None:
        super().__init__()
        self.has_endless_loader = False
        self._saved_by_others = (*_SAVED_BY_OTHERS, *engine_classes)
        self.selected = selected
        self.savable_loaders: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()
        self._iterator_names: dict[int, list[str]] = {}
        self.tensor_locations: dict[str, Location] = {}
        self._parents: dict[str, tuple[str, Any]] = {}
        self.large = LargeVariables()
        self.unsaved_data = UnsavedData()
        self.cursors: dict[int, Cursor] = {}
        self._cursor_holders: set[str] = set()
        self._namespace = namespace

        self.variables = {
            name: self.add(name, value, key=name) for name, value in variables.items()
        }
        self.walk()
        for name, module in list(sys.modules.items()):
            if issubclass(type(module), ModuleType) and self.is_from_project(module):
                self.add(origins.module_name(name), module)
        self._finish_walk()

    def find_enclosed(self) -> dict[str, Any]:
        """Search inside the objects that the walk did not enter, and return the finds by path.

        It looks for modules, optimizers, schedulers, scalers and loaders, such as an optimizer that
        is an attribute of the model. The graph is not changed.
        """
        found = {}
        seen = set(map(id, self.objects.values()))
        todo = deque(item for item in self.of_type(object) if item[0] not in self.holders)
        # A path with ":" is a module's layer or tensor, which `_finish_walk` has only named.
        seen -= {id(value) for path, value in self.objects.items() if path.startswith(":")}
        while todo and len(seen) < 4 * MAX_OBJECTS:
            for path, child in _children(*todo.popleft()):
                if id(child) not in seen:
                    seen.add(id(child))
                    todo.append((path, child))
                    is_part = issubclass(type(child), (*_SAVED_BY_OTHERS, DataLoader))
                    if is_part and self.path_of(child) is None:
                        found[path] = child
        return found

    def add_enclosed(self, found: Mapping[str, Any]) -> None:
        """Add objects that the walk has not reached, such as the result of `find_enclosed`.

        A module may itself be the trainer, so the iterators in the modules' attributes are added
        too.
        """
        for path, value in found.items():
            self.add(path, value)
        for path, module in list(self.of_type(nn.Module)):
            attributes = vars(module).items()
            names = [key for key, one in attributes if type(one) is Cursor or is_raw_iterator(one)]
            if names:
                self._iterator_names[id(module)] = names
                self._visit_entries(path, module)
        self._finish_walk()

    def _finish_walk(self) -> None:
        """Visit all pending objects, and begin to watch the holders for changes."""
        self.walk()
        # Name each layer and parameter, because a variable may come to refer to one.
        for path, module in list(self.of_type(nn.Module)):
            for name, member in chain(
                module.named_modules(), module.named_parameters(), module.named_buffers()
            ):
                self.register(f":{path}.{name}", member)
        self.walk_container_attributes()
        self.initial_entries = InitialEntries(self)
        self.watch(excluded=self._cursor_holders)  # a cursor moves without a write to its holder

    def start_audit(self, ignored_ids: Iterable[int] = ()) -> None:
        """Also watch the datasets that no loader has, such as a replay buffer that is one."""
        loaded = set(map(id, chain.from_iterable(map(objects_below, self.loaders.values()))))
        for path, dataset in self.of_type(Dataset):
            if id(dataset) not in loaded:
                self.beyond_limits[path] = list((entries.attributes_of(dataset) or {}).values())
        super().start_audit(ignored_ids)

    def count_new_iterators(self, is_left: Callable[[Any], bool]) -> None:
        """Wrap the plain iterators that have been put into the set-up's objects in cursors.

        Call it when an inner loop is entered, as after `self.batches = zip(images, texts)` at the
        start of an epoch. Those for which `is_left` is true stay as they are.
        """
        for holder, before in map(self.holders.__getitem__, self.written()):
            if isinstance(before, dict) and not issubclass(type(holder), Dataset):
                for key, value in (self.entries_of(holder) or {}).items():
                    if is_raw_iterator(value) and not is_left(value):
                        entries.put(holder, key, Cursor().start(value))

    def is_saved_elsewhere(self, path: str) -> bool:
        """Return True for a path that the user has excluded, or that a loader's position saves."""
        return self.selected.leaves(path) or is_tracked(self.objects.get(path))

    @property
    def loaders(self) -> dict[str, DataLoader[Any]]:
        """The set-up's DataLoaders, by path."""
        return dict(self.of_type(DataLoader))

    def add(self, path: str, value: Any, parent: str = "", key: Any = None) -> Any:
        """Register a value that `parent` holds under `key`. Returns it, or its new cursor."""
        holder = self._holder_of(parent, key)
        if (
            issubclass(type(holder), Dataset)
            and kind_of(value) is not Kind.GENERATOR
            and not issubclass(type(value), Dataset)
        ):
            return value  # a dataset's other attributes are data or caches
        is_endless = type(value).__name__ in _ENDLESS_LOADERS and key is not None
        is_endless = is_endless and not self.is_from_project(type(value))
        self.has_endless_loader |= is_endless
        if is_endless or is_raw_iterator(value):
            value = self._as_cursor(path, value, holder, key)
        if type(value) is Cursor:
            self._cursor_holders.add(parent)
        # A file name is stored as a reference to the set-up's value, because a restart may have
        # chosen another output folder.
        if type(value) is str and os.sep in value:
            self.register(path, value)
        return super().add(path, value, parent, key)

    def schedule(self, path: str, parent: str, key: Any) -> None:
        """Queue a new object for the walk, and record where it was found."""
        if kind_of(self.objects[path]) in (Kind.TENSOR, Kind.ARRAY):
            self.tensor_locations[path] = Location(self._holder_of(parent, key), key)
        self._parents[path] = parent, key
        super().schedule(path, parent, key)

    def is_container_dropped(self, path: str, referenced: Set[str]) -> bool:
        """Return True if the only way to this object led through a dict entry that is now gone.

        `referenced` has the paths of the objects that the variables still refer to in another way.
        """
        while path in self._parents and path not in referenced and self._num_parents[path] == 1:
            parent, key = self._parents[path]
            holder: Any = self._holder_of(parent, key)
            if kind_of(holder) is Kind.DICT and dict.get(holder, key) is not self.objects[path]:
                return True
            path = parent
        return False

    def visit(self, path: str, value: Any) -> None:
        """Add the objects that `value` holds."""
        if type(value) is Cursor:
            self.add(f"{path}.origin", value.origin, path)
        elif not issubclass(type(value), self._saved_by_others):
            super().visit(path, value)
            # A logger's file or queue cannot be saved, but it only receives output, so nothing is
            # lost.
            if self.lost[-1:] == [path] and _is_logger(self._holder_of(*self._parents[path])):
                self.lost.pop()

    def entries_of(self, value: Any) -> dict[Any, Any] | None:
        """Return an object's entries that may be state, or None if the walk does not enter it."""
        cls: Any = type(value)
        if issubclass(cls, dict | CellType):
            return entries.read(value)
        if issubclass(cls, type | ModuleType | FunctionType):
            return (
                entries.read(value)
                if self.is_from_project(value) and vars(value) is not self._namespace
                else None
            )
        names = self._iterator_names.get(id(value)) or self._attribute_names(cls)
        if issubclass(cls, DataLoader):
            names = (*_LOADER_ATTRIBUTES, *_script_attributes(value))
        attributes = entries.read(value)
        if attributes is None or names == ():
            return None
        if names is not None:
            return {name: attributes[name] for name in names if name in attributes}
        # A library's object with a thread or a socket, such as a client, belongs to this process.
        is_connected = any(
            issubclass(type(child), threading.Thread | socket.socket)
            for child in attributes.values()
        )
        return None if is_connected and not self.is_from_project(cls) else attributes

    def is_from_project(self, code: Any) -> bool:
        """Return True if a function, class or module is from a file that was analysed for hooks."""
        if type(code) is FunctionType:
            return code.__code__.co_filename in SOURCES
        module = (
            code if issubclass(type(code), ModuleType) else sys.modules.get(str(code.__module__))
        )
        return module is not None and vars(module).get("__file__") in SOURCES

    def _attribute_names(self, cls: Any) -> tuple[str, ...] | None:
        """Return the attributes that the walk follows in instances of a class, or None for all."""
        if origins.is_open_class(cls) or self.is_from_project(cls):
            return None
        return tuple(
            name for base in cls.__mro__ for name in _LIBRARY_ATTRIBUTES.get(base.__name__, ())
        )

    def _holder_of(self, parent: str, key: Any) -> Any:
        """Return the object that holds an entry, or None if there is none, as for a variable."""
        return None if key is None else self.objects.get(parent)

    def _as_cursor(self, path: str, iterator: Any, holder: Any, key: Any) -> Any:
        """Wrap an iterator in a cursor, put that in the iterator's place, and return it.

        An iterator that cannot be replaced, as in a tuple, is recorded in `lost` and returned as
        is.
        """
        if key is None or issubclass(type(holder), tuple | set):
            self.lost.append(path)
            return iterator
        if id(iterator) not in self.cursors:
            self.cursors[id(iterator)] = Cursor().start(iterator)
        cursor = self.cursors[id(iterator)]
        if holder is not None:
            entries.put(holder, key, cursor)
        return cursor


def _script_attributes(loader: Any) -> list[str]:
    """Return the attributes that the script keeps on a loader.

    In a subclass, only scalars count that no method reassigns. The others may describe a pass, such
    as a flag that its iterator exists, and come back with the loader's position.
    """
    cls: Any = type(loader)
    if origins.is_library_class(cls):
        return list(tags_of(loader))
    of_methods = frozenset().union(*map(origins.reassigned_by, cls.__mro__))
    tags = tags_of(loader).items()
    return [name for name, tag in tags if type(tag) in SCALARS and name not in of_methods]


def _is_logger(holder: Any) -> bool:
    """Return True if the object's class, or a base class, has "Logger" in its name."""
    return any("Logger" in base.__name__ for base in type(holder).__mro__)


def _children(path: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the path and the value of each item or attribute of an object, for `find_enclosed`."""
    kind = kind_of(value)
    if kind in (Kind.SEQUENCE, Kind.TUPLE, Kind.DICT):
        if len(value) <= MAX_ITEMS and not isinstance(value, set | frozenset):
            pairs = dict.items(value) if kind is Kind.DICT else enumerate(entries.items_of(value))
            for position, (key, child) in enumerate(list(pairs)):
                yield path + label_of(key, position), child
    elif kind is Kind.MODULE or (
        kind is Kind.OBJECT and not origins.belongs_to_process(cast(Any, type(value)))
    ):
        for name, child in (entries.attributes_of(value) or {}).items():
            yield f"{path}.{name}", child
