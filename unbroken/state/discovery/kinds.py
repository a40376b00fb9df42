"""Classify each value that discovery meets as a `Kind`, which decides how it is saved.

The walker, the encoder and the decoder all classify a value here, so they cannot disagree.
"""

from __future__ import annotations

import array
import ctypes
import enum
import functools
import io
import queue
import threading
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime, timedelta
from pathlib import PurePath
from types import BuiltinMethodType, FunctionType, MethodType, MethodWrapperType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset, dataloader

from unbroken.core.interpreter.instances import has_dict
from unbroken.state import generators
from unbroken.state.discovery import origins
from unbroken.state.packing import SCALARS

SEQUENCES: dict[str, Any] = {
    cls.__name__: cls for cls in (list, tuple, deque, set, frozenset, torch.Size)
}
DICTS: dict[str, Any] = {cls.__name__: cls for cls in (dict, OrderedDict, defaultdict, Counter)}
FACTORIES: dict[str, Any] = {cls.__name__: cls for cls in (list, int, float, dict, set)}
"""By their stored names: the containers that a restart can create, and the factories of a
`defaultdict`.
"""

LOCKS = (type(threading.Lock()), type(threading.RLock()))
"""A snapshot has the index of a lock's class, and a restart gets one that nobody holds."""


class Kind(enum.Enum):
    """How the values of a type are treated."""

    SCALAR = "stands for itself"
    IMMUTABLE = "saved by value"
    TENSOR = "saved as a piece of the snapshot"
    ARRAY = "saved like a tensor"
    GENERATOR = "has a random state"
    BUFFER = "has bytes"
    FILE = "has a position"
    EXTERNAL = "has state outside Python's objects, so it is named"
    ITERATOR = "has a position that cannot be read, so it is counted or named"
    SEQUENCE = "has items that may change"
    TUPLE = "has fixed items"
    DICT = "has entries"
    MODULE = "has parameters, buffers and attributes"
    OPTIMIZER = "has a state_dict"
    DATA = "is put in position by the data package"
    CODE = "is built by the script, and may lead to state"
    OBJECT = "has attributes"


def _subclass_of(*bases: type) -> Callable[[type], bool]:
    return lambda cls: issubclass(cls, bases)


def _is_external(cls: type) -> bool:
    # A pipe leads to another process's state, such as that of a worker with an environment.
    channels = ("multiprocessing.connection", "multiprocessing.queues")
    modules = (*channels, "sqlite3", "shelve", "_hashlib", "_blake2", "mmap")
    return issubclass(cls, queue.Queue | queue.SimpleQueue) or cls.__module__ in modules


def _is_native_iterator(cls: Any) -> bool:
    has_attributes = has_dict(cls) or hasattr(cls, "__slots__")
    return issubclass(cls, dataloader._BaseDataLoaderIter) or (
        issubclass(cls, Iterator) and not has_attributes
    )


_TABLE: dict[Kind, Callable[[Any], bool]] = {
    Kind.SCALAR: SCALARS.__contains__,
    Kind.IMMUTABLE: _subclass_of(
        range,
        complex,
        torch.device,
        torch.dtype,
        PurePath,
        datetime,
        timedelta,
        enum.Enum,
        np.generic,
    ),
    Kind.TENSOR: _subclass_of(torch.Tensor),
    Kind.ARRAY: _subclass_of(np.ndarray),
    Kind.GENERATOR: generators.KINDS.__contains__,
    Kind.BUFFER: _subclass_of(
        bytearray, array.array, ctypes.Array, ctypes.Structure, ctypes._SimpleCData
    ),
    Kind.FILE: _subclass_of(io.IOBase),
    Kind.EXTERNAL: _is_external,
    Kind.ITERATOR: _is_native_iterator,
    Kind.SEQUENCE: _subclass_of(list, deque, set),
    Kind.TUPLE: _subclass_of(tuple, frozenset),
    Kind.DICT: _subclass_of(dict),
    Kind.MODULE: _subclass_of(nn.Module),
    Kind.OPTIMIZER: _subclass_of(Optimizer),
    Kind.DATA: _subclass_of(Dataset, DataLoader),
    Kind.CODE: _subclass_of(
        type,
        ModuleType,
        FunctionType,
        MethodType,
        BuiltinMethodType,
        MethodWrapperType,
        functools.partial,
    ),
}
"""The test for each kind. A class gets the first kind that matches, or else `Kind.OBJECT`."""


def kind_of(value: Any) -> Kind:
    """Classify a value by its type. `isinstance` would run the code of a proxy."""
    cls: Any = type(value)
    return kind_of_class(cls)


@functools.lru_cache(maxsize=4096)
def kind_of_class(cls: Any) -> Kind:
    """Like `kind_of`, for all instances of a class."""
    return next((kind for kind, matches in _TABLE.items() if matches(cls)), Kind.OBJECT)


def name_of(cls: Any) -> str:
    """Return the stored name of a class."""
    return f"{origins.module_name(cls.__module__)}:{cls.__qualname__}"


def native_bases(cls: Any) -> list[Any]:
    """Return the bases that allocate an instance in C, nearest first."""
    return [
        base for base in cls.__mro__ if isinstance(vars(base).get("__new__"), BuiltinMethodType)
    ]


@functools.lru_cache(maxsize=4096)
def can_rebuild(cls: Any) -> bool:
    """Return True if a restart may create an instance from its attributes, without `__init__`."""
    if kind_of_class(cls) not in (Kind.OBJECT, Kind.DICT, Kind.MODULE):
        return False
    if issubclass(cls, BaseException) or origins.belongs_to_process(cls):
        return False
    # Any other native base may keep state that is in no attribute.
    is_plain = (
        set(native_bases(cls)) <= {object, dict, OrderedDict} or cls.__name__ == "SimpleNamespace"
    )
    is_data = issubclass(cls, nn.Module | LRScheduler | Mapping) or any(
        "Config" in base.__name__ for base in cls.__mro__
    )
    return is_plain and (
        is_data
        or origins.is_open_class(cls)
        or origins.is_algorithm_class(cls)
        or origins.is_container_class(cls)
        or origins.is_from_project(cls)
    )


def tensor_of(value: Any) -> torch.Tensor | None:
    """Return a tensor that shares an array's memory, if there can be one."""
    if type(value) is not np.ndarray or value.dtype.kind not in "biuf":
        return None
    is_supported = value.dtype.isnative and value.flags.writeable and value.itemsize <= 8
    has_plain_strides = all(
        stride >= 0 and stride % value.itemsize == 0 for stride in value.strides
    )
    return torch.from_numpy(value) if is_supported and has_plain_strides else None
