"""Read and write the entries of containers, objects, classes, closures and modules in one way. No property runs."""

from __future__ import annotations

import argparse
import contextlib
import functools
import socket
import sys
import threading
from collections import UserDict, deque
from collections.abc import Mapping
from types import CellType, FunctionType, MemberDescriptorType, ModuleType, SimpleNamespace
from typing import Any, cast

from torch.utils.data import DataLoader

from unbroken.integrations.loops.sites import SOURCES
from unbroken.training.own_loops.held.libraries import is_library_class

SEQUENCES = (list, deque, set)

OPEN_CLASSES = (argparse.Namespace, SimpleNamespace, UserDict)

_LIBRARY_ATTRIBUTES = {
    "Accelerator": ("step", "gradient_state", "scaler", "_models", "_optimizers", "_schedulers", "_dataloaders", "_custom_objects"),
    "GradientState": ("sync_gradients",),
    "DataLoaderAdapter": ("iteration", "base_dataloader"),
    "AcceleratedScheduler": ("scheduler",),
    "Fabric": ("_strategy",),
    "Strategy": ("_precision",),
    "Precision": ("scaler",),
    "_FabricDataLoader": ("_num_iter_calls", "_dataloader"),
    "DeepSpeedDataLoader": ("data_sampler", "dataset", "data"),
    "RepeatingLoader": ("loader", "data_iter"),
    "Subset": ("dataset", "indices"),
    "WeightedRandomSampler": ("weights",),
    "SobolEngine": ("num_generated", "quasi"),
    "DistributedSampler": ("epoch",),
    "tqdm": ("n", "last_print_n", "iterable"),
}
"""What a library's objects contribute to the training, by the name of a base class. Their other attributes belong to the process."""

_LOADER_ATTRIBUTES = ("dataset", "collate_fn")


def entries_of(value: Any) -> dict[Any, Any] | None:
    """Return a copy of what a value holds, or None if it is not looked into. Sequences have no entries."""
    kind: Any = type(value)
    if issubclass(kind, dict):
        return dict(value.items()) if kind.__module__ == "collections" else dict(dict.items(value))
    if kind is CellType:
        with contextlib.suppress(ValueError):
            return {"cell_contents": value.cell_contents}
        return {}
    if issubclass(kind, type | ModuleType | FunctionType):
        return {name: child for name, child in vars(value).items() if not name.startswith(("__", "_abc"))} if is_projects(value) else None
    names = _attribute_names(kind)
    attributes = _attributes(value) if names != () else None
    if attributes is None or names is not None:
        return attributes and {name: attributes[name] for name in names or () if name in attributes}
    is_connected = any(issubclass(type(child), threading.Thread | socket.socket) for child in attributes.values())
    return None if is_connected and not is_projects(kind) else attributes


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


def is_projects(value: Any) -> bool:
    """Return True for a module, class or function from one of the project's files."""
    if issubclass(type(value), FunctionType):
        return value.__code__.co_filename in SOURCES
    module = value if issubclass(type(value), ModuleType) else sys.modules.get(str(value.__module__))
    return module is not None and vars(module).get("__file__") in SOURCES


def has_own_attributes(kind: Any) -> bool:
    """Return True if the attributes of an instance are all that it is."""
    return _attribute_names(kind) is None


@functools.lru_cache(maxsize=4096)
def _attribute_names(kind: Any) -> tuple[str, ...] | None:
    """Return the attributes that are looked at, or None for all."""
    if issubclass(kind, DataLoader):
        return _LOADER_ATTRIBUTES
    if issubclass(kind, OPEN_CLASSES) or is_projects(kind) or not is_library_class(cast(Any, kind)):
        return None
    return tuple(name for base in kind.__mro__ for name in _LIBRARY_ATTRIBUTES.get(base.__name__, ()))


def _attributes(value: Any) -> dict[str, Any] | None:
    kind: Any = type(value)
    slots = _slot_names(kind)
    if not kind.__dictoffset__ and not slots:
        return None
    found = dict(object.__getattribute__(value, "__dict__")) if kind.__dictoffset__ else {}
    for name, descriptor in slots.items():
        with contextlib.suppress(AttributeError):
            found[name] = descriptor.__get__(value)
    return found


@functools.lru_cache(maxsize=4096)
def _slot_names(kind: type) -> Mapping[Any, MemberDescriptorType]:
    bases = (base for base in kind.__mro__ if "__slots__" in vars(base))
    return {name: member for base in bases for name, member in vars(base).items() if isinstance(member, MemberDescriptorType)}
