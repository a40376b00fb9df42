"""Describe the values that training has changed as plain data and a list of tensors.

A scalar stands for itself. Any other value is a *node*: a list whose first item is its kind.
`decoder` reads the nodes. The main kinds are:

    ["known", path]                an object that the restarted script builds itself
    ["audited", path, number]      the same, for an object without a path of its own (see `audit`)
    ["new", number, *content]      an object that training has created. `mutable` gives the content.
    ["again", number]              a further reference to that object, or with -1 to a "keep" one
    ["keep", class, is_harmless]   an object that cannot be saved. A restart keeps its own.
    ["clock", name], ["pid"]       a timer or the process id, which a restart reads anew
"""

from __future__ import annotations

import enum
import functools
import logging
import operator
import os
from collections.abc import Mapping
from datetime import date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import PurePath
from types import FunctionType, GeneratorType, MethodType
from typing import Any

import numpy as np
import torch
from torch import nn

from unbroken.compat.compilers import compile_arguments
from unbroken.state import constants, packing, sharded, tensors
from unbroken.state.discovery import entries, functions, library_data, origins
from unbroken.state.discovery.graph import MAX_TENSORS, ObjectGraph, label_of
from unbroken.state.discovery.handles import holds_handle, is_handle
from unbroken.state.discovery.kinds import (
    DICTS,
    FACTORIES,
    LOCKS,
    SEQUENCES,
    Kind,
    can_rebuild,
    kind_of,
    name_of,
    tensor_of,
)
from unbroken.state.discovery.tasks import TaskHandle
from unbroken.state.discovery.views import ViewFinder
from unbroken.state.flatten import has_state
from unbroken.state.generators import KINDS
from unbroken.state.packing import SCALARS, are_plain, has_surrogates

MAX_DEPTH = 64
"""The deepest nesting of new objects that is saved. A level takes ten of Python's 1,000 frames."""

MIN_STACKED = 16
"""A list of at least this many scalar tensors, such as losses, is saved as one tensor."""


class Encoder:
    """Encodes the values of one snapshot as nodes. Tensors are referenced, not copied.

    Attributes:
        tensors: What the nodes refer to by number.
        tensor_paths: The path of each of them.
        unsaved: By path, the objects that the nodes only name, although they may hold state.
        too_deep: Those of them that are left out only because of `MAX_DEPTH`.
        referenced: The paths of the graph's objects that the nodes refer to.
    """

    min_shared_array_bytes = constants.MIN_BYTES
    """A smaller array is copied into its node."""

    max_tensors = MAX_TENSORS
    """Further tensors are copied into their nodes too, because each is a piece of the snapshot."""

    def __init__(self, graph: ObjectGraph) -> None:
        self.graph = graph
        self.tensors: list[torch.Tensor] = []
        self.tensor_paths: list[str] = []
        self.unsaved: dict[str, Any] = {}
        self.too_deep: set[str] = set()
        self.referenced: set[str] = set()
        self._numbers: dict[int, int] = {}
        self._alive: list[Any] = []  # so that no other object gets one of those ids
        self._views = ViewFinder(graph)

    def variable(self, path: str, value: Any, depth: int = 0) -> Any:
        """Encode a variable or an attribute. Unlike an item of a log, it may be a timer."""
        if is_handle(path, value):
            return ["pid"] if value == os.getpid() else ["keep", name_of(int), True]
        clock = self.graph.timers.clock_of(path, value)
        return self.value(path, value, depth) if clock is None else ["clock", clock]

    def value(self, path: str, value: Any, depth: int = 0) -> Any:
        """Return the node of a value. `depth` counts the new objects that it is nested in."""
        known = self.graph.path_of(value)
        if known is not None:
            self.referenced.add(known)
            return _known(known, value)
        is_wide = type(value) is int and value.bit_length() > 63
        if is_wide or (type(value) is str and has_surrogates(value)):
            return ["packed", packing.encode(value)]
        if type(value) in SCALARS:
            return value
        if (node := _immutable(value)) is not None:
            return node
        if type(value) is TaskHandle:
            return self._task(value)
        if id(value) in self._numbers:
            return ["again", self._numbers[id(value)]]
        if place := self.graph.audit.place_of(value):
            return ["audited", *place]
        if depth > MAX_DEPTH:
            self.too_deep.add(path)
            return self.unsavable(path, value)
        number = self._numbers[id(value)] = len(self._numbers)
        self._alive.append(value)
        node = self.mutable(path, value, depth + 1)
        if node is None:
            self._numbers[id(value)] = -1
            return self.unsavable(path, value)
        return ["new", number, *node]

    def mutable(self, path: str, value: Any, depth: int) -> list[Any] | None:
        """Return the content of an object that was created during training, or None if a restart
        cannot create it.
        """
        cls: Any = type(value)
        match kind_of(value):
            case Kind.TENSOR:
                return self._tensor(path, value) or self._parts(path, value, depth)
            case Kind.ARRAY | Kind.IMMUTABLE:
                return self._array(path, value) or self._parts(path, value, depth)
            case Kind.OBJECT | Kind.FILE if node := self._parts(path, value, depth):
                return node
            # An average that training creates must not be lost for the sake of its lock or logger.
            case Kind.OBJECT if cls in LOCKS:
                return ["lock", LOCKS.index(cls)]
            # A logger on its own is left to the script, which may add handlers as it makes it.
            case Kind.OBJECT if depth > 1 and (
                cls is logging.RootLogger or (cls is logging.Logger and not value.handlers)
            ):
                return ["logger", value.name]
            case Kind.BUFFER if cls is bytearray:
                return ["bytearray", bytes(value)]
            case Kind.ITERATOR if is_exhausted(value):
                return ["exhausted"]
            case Kind.CODE if node := self._compiled(path, value, depth):
                return node
            case Kind.CODE if cls is FunctionType and (place := functions.place_of(value)):
                return ["function", *place]
            case Kind.CODE | Kind.OBJECT if address := functions.address_of(value):
                return ["code", *address]
            case Kind.CODE if cls is functools.partial and _binds_scalars(value):
                address = functions.address_of(value.func)
                return address and ["partial", list(value.args), value.keywords, *address]
            case Kind.CODE if cls is MethodType and self.graph.path_of(value.__self__):
                address = functions.address_of(value.__func__)
                return address and ["method", self.value(path, value.__self__), *address]
            case Kind.GENERATOR:
                return ["generator", KINDS[cls].name, state_of(value)]
            case Kind.SEQUENCE | Kind.TUPLE if cls in SEQUENCES.values():
                return [
                    "sequence",
                    cls.__name__,
                    self.items(path, value, depth),
                    getattr(value, "maxlen", None),
                ]
            case Kind.TUPLE if hasattr(cls, "_fields"):
                return ["named tuple", name_of(cls), self.items(path, value, depth)]
            case Kind.DICT if cls in DICTS.values():
                factory = self.value(path, getattr(value, "default_factory", None), depth)
                return ["dict", cls.__name__, self.pairs(path, value, depth, is_dict=True), factory]
            case Kind.OBJECT if self._wraps_handle(value):
                return None
            case Kind.DICT if can_rebuild(cls) and cls.__dictoffset__ and vars(value) is value:
                pairs = self.pairs(path, entries.read(value) or {}, depth, is_dict=True)
                return ["object", name_of(cls), None, pairs]
            case kind if can_rebuild(cls):
                attributes = self.pairs(
                    path, entries.attributes_of(value) or {}, depth, is_dict=False
                )
                pairs = (
                    self.pairs(path, entries.read(value) or {}, depth, is_dict=True)
                    if kind is Kind.DICT
                    else []
                )
                return ["object", name_of(cls), attributes, pairs]
            case Kind.OBJECT | Kind.MODULE if has_state(value):
                # Such as a GradScaler for each epoch.
                return ["state", name_of(cls), self.value(path, value.state_dict(), depth)]
        return None

    def items(self, path: str, value: Any, depth: int = 0) -> list[Any]:
        """Encode a sequence's items: "plain" scalars, one "stacked" tensor, or a node "each"."""
        items = entries.items_of(value)
        if are_plain(items):
            return ["plain", items]
        if len(items) >= MIN_STACKED and self._are_scalar_tensors(items):
            return ["stacked", self.value(path, torch.stack(items).detach(), depth)]
        return [
            "each",
            [self.value(f"{path}[{number}]", item, depth) for number, item in enumerate(items)],
        ]

    def pairs(
        self, path: str, found: Mapping[Any, Any], depth: int = 0, *, is_dict: bool
    ) -> list[Any]:
        """Encode a dict's entries or an object's attributes as pairs of nodes."""
        pairs = []
        for position, (key, child) in enumerate(list(found.items())):
            is_name = type(key) is str and not has_surrogates(key)
            key_node = key if is_name else self.value(path, key, depth)
            child_path = path + label_of(key, position) if is_dict else f"{path}.{key}"
            # In a log, such as `history[3]["time"]`, a clock reading is data and not a timer.
            is_logged = type(key) is not str or path.endswith("]")
            encode = self.value if is_logged else self.variable
            pairs.append([key_node, encode(child_path, child, depth)])
        return pairs

    def unsavable(self, path: str, value: Any) -> list[Any]:
        """Return the node of an object that a restart keeps, if it has one of the same class."""
        is_harmless = self._is_harmless(value)
        if not is_harmless:
            self.unsaved[path] = value
        return ["keep", name_of(type(value)), is_harmless]

    def add_tensor(self, path: str, tensor: torch.Tensor) -> int:
        # An inference tensor is cloned because it has no version counter.
        self.tensors.append(tensor.clone() if tensor.is_inference() else tensor)
        self.tensor_paths.append(path)
        return len(self.tensors) - 1

    def _compiled(self, path: str, value: Any, depth: int) -> list[Any] | None:
        """Encode a result of `torch.compile`. With None, a restart keeps its own function."""
        arguments = compile_arguments(value)
        if arguments is None or kind_of(function := arguments[0]) is not Kind.CODE:
            return None
        if (options := packing.encode(arguments[1])) is None:
            return None
        match node := self.value(path, function, depth):
            case ["keep", *_]:  # to be reported only where the script holds that function itself
                del self._numbers[id(function)]
                self.unsaved.pop(path, None)
                return None
            case ["again", -1]:
                return None
        return ["compiled", node, options]

    def _task(self, handle: TaskHandle) -> list[Any]:
        if (task := handle.task) is None:
            return ["task", None, {}]
        numbers = {"total": task.total, "completed": task.completed}
        arguments = {"description": task.description, "visible": task.visible, **numbers}
        # The columns' formats may need each field.
        arguments |= {name: one if are_plain([one]) else 0 for name, one in task.fields.items()}
        plain = {name: one for name, one in arguments.items() if are_plain([one])}
        return ["task", self.graph.path_of(handle.progress()), plain]

    def _tensor(self, path: str, value: torch.Tensor) -> list[Any] | None:
        local = sharded.local(value.detach())
        if not is_dense(local):
            return None
        if (known := self.graph.path_of_view(local)) is not None:
            return ["view", known]
        is_shard = sharded.is_distributed(value)
        training = type(value) is nn.Parameter, value.is_leaf and value.requires_grad
        if len(self.tensors) >= self.max_tensors:
            data = None if is_shard else packing.encode(local.cpu())
            return None if data is None else ["inline", data, value.is_cpu, *training]
        number = self.add_tensor(path, local)
        if is_shard:
            return ["shard", number]
        strides = list(torch.empty_like(local, device="meta").stride())
        node = ["tensor", number, value.is_cpu, strides, *training]
        placement = self._views.placement(self._numbers[id(value)], value)
        return node if placement is None else [*node, placement]

    def _array(self, path: str, value: Any) -> list[Any] | None:
        tensor = tensor_of(value)
        has_room = len(self.tensors) < self.max_tensors
        if has_room and tensor is not None and tensor.nbytes >= self.min_shared_array_bytes:
            return ["array", self.add_tensor(path, tensor)]
        if type(value) is np.ndarray and not value.ndim:  # `packing` would return a scalar
            return None
        packed = packing.encode(value)
        return None if packed is None else ["packed", packed]

    def _parts(self, path: str, value: Any, depth: int) -> list[Any] | None:
        parts = library_data.parts_of(value)
        return None if parts is None else ["parts", self.value(path, parts, depth)]

    def _are_scalar_tensors(self, items: list[Any]) -> bool:
        if set(map(type, items)) != {torch.Tensor} or items[0].ndim:
            return False
        return len({(one.shape, one.dtype, one.device) for one in items}) == 1 and not any(
            map(self.graph.path_of, items)
        )

    def _is_harmless(self, value: Any) -> bool:
        """Return True for an unsavable object that holds no training state, such as a log file."""
        cls: Any = type(value)
        match kind_of(value):
            case Kind.ITERATOR:
                return cls is GeneratorType and value.gi_frame is None  # it has run out
            case Kind.FILE:
                return bool(value.closed or not value.readable())
            case Kind.CODE if cls is FunctionType:
                return not self.graph.is_from_project(value)
            case Kind.CODE:
                return not issubclass(cls, functools.partial)
            case Kind.OBJECT if self._wraps_handle(value):
                return True
        return issubclass(cls, BaseException) or origins.belongs_to_process(cls)

    def _wraps_handle(self, value: Any) -> bool:
        """Return True for a third-party object with a pid or descriptor, such as `psutil.Process`.

        The script's objects do not count, because they may have training state beside the handle.
        """
        cls: Any = type(value)
        is_of_package = not (self.graph.is_from_project(cls) or origins.is_library_class(cls))
        return is_of_package and holds_handle(value)


def state_of(value: Any) -> bytes | None:
    """Return a generator's state, a buffer's bytes or a file's position (None once closed).

    Raises OSError for a text file whose lines the script iterates over.
    """
    match kind_of(value):
        case Kind.GENERATOR:
            return packing.encode(KINDS[type(value)].take(value))
        case Kind.BUFFER:
            return bytes(memoryview(value).cast("B"))
    return None if value.closed else packing.encode(value.tell())


def is_dense(tensor: torch.Tensor) -> bool:
    """Return True if the values can be read. FSDP frees the memory of live tensors."""
    return (
        tensors.refusal(tensor) is None
        and not tensor.is_nested
        and (not tensor.numel() or tensor.untyped_storage().nbytes() > 0)
    )


def is_exhausted(iterator: Any) -> bool:
    """Return True for an iterator of a sequence or array with no items left, such as the actions
    that Gymnasium's environments keep.
    """
    return type(iterator).__module__ == "builtins" and operator.length_hint(iterator, 1) == 0


def _binds_scalars(function: functools.partial[Any]) -> bool:
    return are_plain([*function.args, *function.keywords.values()]) and not vars(function)


def _known(path: str, value: Any) -> list[Any]:
    """Return the node that refers to an object of the graph.

    The node of a constant also has its value. A constant's path is that of its first use, which a
    restart's set-up may not repeat.
    """
    constant = value if type(value) is str else _immutable(value)
    return ["known", path] if constant is None else ["known", path, constant]


def _immutable(value: Any) -> list[Any] | None:
    kind: Any = type(value)
    if kind is range:
        return ["range", value.start, value.stop, value.step]
    if kind is complex:
        return ["complex", value.real, value.imag]
    if kind is torch.device or kind is torch.dtype:
        return [kind.__name__, str(value)]
    if kind in (torch.layout, torch.memory_format, torch.qscheme):
        return ["torch constant", str(value)]
    # The code of a dtype leaves out a record's fields.
    if issubclass(kind, np.dtype) and value.kind in "biufcSUmM":
        return ["numpy dtype", value.str]
    if kind is slice and are_plain(parts := [value.start, value.stop, value.step]):
        return ["slice", *parts]
    if value is Ellipsis:
        return ["ellipsis"]
    if kind in (Fraction, Decimal, date):
        return [kind.__name__, str(value)]
    if issubclass(kind, PurePath):
        return ["path", str(value)]
    if kind is datetime:
        return ["datetime", value.isoformat()]
    if kind is timedelta:
        return ["timedelta", value.days, value.seconds, value.microseconds]
    if issubclass(kind, enum.Flag) and value.name not in kind.__members__:  # several, or none
        return ["flags", name_of(kind), value.value]
    if issubclass(kind, enum.Enum):
        return ["member", name_of(kind), value.name]
    if kind is type and value in FACTORIES.values():
        return ["factory", value.__name__]
    return None
