"""Describe the live variables, and what has changed in the known objects, as plain data and a list of tensors.

A scalar stands for itself. Any other value is a list whose first item is its kind. `restoring` reads them.
"""

from __future__ import annotations

import enum
import functools
import io
import operator
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from pathlib import PurePath
from types import FunctionType, GeneratorType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset

from unbroken.integrations.loops import holders
from unbroken.integrations.loops.cursors import Cursor, is_raw_iterator
from unbroken.integrations.loops.known import BUFFERS, MAX_TENSORS, SCALARS, Holder, Known
from unbroken.state import packing, sharded, tensors
from unbroken.state.flatten import has_state
from unbroken.state.generators import KINDS

MAX_DEPTH = 40

BRIEF_ITEMS, BRIEF_HOLDERS = 16, 256
"""A brief description has the last items of a sequence, and the changes of the objects that are nearest to the variables."""

MIN_STACKED = 16
"""So many scalar tensors in a list, such as losses, are saved as one."""

SEQUENCES: dict[str, Any] = {kind.__name__: kind for kind in (list, tuple, deque, set, frozenset, torch.Size)}
DICTS: dict[str, Any] = {kind.__name__: kind for kind in (dict, OrderedDict, defaultdict, Counter)}

_OF_THE_PROCESS = """
    _thread aim clearml comet_ml concurrent contextlib csv _csv logging matplotlib mlflow neptune PIL rich swanlab tempfile tensorboardX
    threading torch.amp torch.autograd torch.cuda torch.distributed torch.futures torch.profiler torch.utils.tensorboard tqdm wandb
""".split()  # noqa: SIM905
"""Modules whose objects do not affect the training. A restart keeps those that it has."""

_ABSENT = object()


@dataclass
class Capture:
    """The variables of the loop's frames at one moment.

    Attributes:
        data: "frames", "changes" and "states".
        tensors, cursors: What the data refers to by number.
        unsaved: By path, the objects that the data only names.
        referenced: The paths of the known objects that the data refers to.
    """

    data: dict[str, Any] = field(default_factory=dict)
    tensors: list[torch.Tensor] = field(default_factory=list)
    cursors: list[Cursor] = field(default_factory=list)
    unsaved: dict[str, Any] = field(default_factory=dict)
    referenced: set[str] = field(default_factory=set)


def capture(known: Known, frames: list[dict[str, Any]], *, is_brief: bool = False) -> Capture:
    """Describe the variables of each frame, from the outermost. Tensors are referenced, not copied.

    Args:
        is_brief: Leave out floats and strings, which often hold timings, and most of what is long. It cannot be restored then.
    """
    writer = _Writer(known, is_brief)
    data = writer.result.data
    data["frames"] = [writer.variables(variables, {} if depth else known.variables) for depth, variables in enumerate(frames)]
    changes = ((path, writer.changes(path, holder)) for path, holder in writer.first(known.holders, BRIEF_HOLDERS))
    data["changes"] = {path: change for path, change in changes if change}
    data["states"] = {path: writer.state(path, value) for path, value in writer.first(known.with_state, BRIEF_HOLDERS)}
    return writer.result


def name_of(kind: Any) -> str:
    return f"{kind.__module__.replace('__mp_main__', '__main__')}:{kind.__qualname__}"


@functools.lru_cache(maxsize=4096)
def can_rebuild(kind: Any) -> bool:
    """Return True for a class whose instance a restart may create from its attributes, without calling it."""
    if issubclass(kind, Optimizer | DataLoader | Dataset | io.IOBase | BaseException) or _is_of_process(kind):
        return False
    natives = {base for base in kind.__mro__ if isinstance(vars(base).get("__new__"), type(len))}
    is_plain = natives <= {object, dict, OrderedDict} or kind.__name__ == "SimpleNamespace"
    is_data = issubclass(kind, nn.Module | LRScheduler | Mapping) or any("Config" in base.__name__ for base in kind.__mro__)
    return is_plain and (is_data or holders.has_own_attributes(kind))


def attributes_of(value: Any) -> dict[str, Any]:
    """Return all attributes of an object that `can_rebuild` accepts."""
    if type(value).__dictoffset__ and (isinstance(value, dict) or not holders.has_own_attributes(type(value))):
        return dict(vars(value))
    return {} if isinstance(value, dict) else holders.entries_of(value) or {}


def is_same(one: Any, other: Any) -> bool:
    return one is other or (type(one) is type(other) and type(one) in SCALARS and one == other)


class _Writer:
    def __init__(self, known: Known, is_brief: bool) -> None:
        self._known, self._is_brief = known, is_brief
        self.result = Capture()
        self._numbers: dict[int, int] = {}
        self._alive: list[Any] = []  # so that no other object gets one of those ids

    def first(self, entries: Mapping[Any, Any], limit: int) -> Iterator[tuple[Any, Any]]:
        return iter(entries.items()) if not self._is_brief else (item for item, _ in zip(entries.items(), range(limit), strict=False))

    def variables(self, variables: Mapping[str, Any], before: Mapping[str, Any]) -> dict[str, Any]:
        found = {}
        for name, value in variables.items():
            if self._is_unchanged(value, before.get(name, _ABSENT)):
                found[name] = ["same"]
                self.result.referenced.add(self._known.path_of(value) or "")
            else:
                found[name] = self.value(name, value, 0)
        return {name: node for name, node in found.items() if node not in (None, ["same"])} if self._is_brief else found

    def changes(self, path: str, holder: Holder) -> list[Any] | None:
        """Describe how a known object differs from what it was."""
        value, before = holder
        if isinstance(before, list):
            return self._new_items(path, value, before)
        is_long = len(value if isinstance(value, dict) else before) > BRIEF_HOLDERS
        if self._is_brief and (is_long or _is_of_process(value.__class__)):
            return None
        now = holders.entries_of(value) or {}
        kept = [key for key in before if key in now]
        is_in_order = not isinstance(value, dict) or list(now)[: len(kept)] == kept
        changed = {key: child for key, child in now.items() if not (is_in_order and self._is_unchanged(child, before.get(key, _ABSENT)))}
        if issubclass(type(value), Dataset) and any(type(now[key]) not in SCALARS and before.get(key) is None for key in changed):
            return None  # it has opened a file or filled a cache, which its other attributes may describe
        dropped = [self.value(path, key, 0) for key in before if key not in now or not is_in_order]
        pairs = self._pairs(path, changed, 0, is_dict=isinstance(value, dict))
        return ["entries", pairs, dropped] if pairs or dropped else None

    def state(self, path: str, value: Any) -> Any:
        if type(value) in KINDS:
            return packing.encode(KINDS[type(value)].take(value))
        if issubclass(type(value), BUFFERS):
            return bytes(memoryview(value).cast("B")[: BRIEF_HOLDERS if self._is_brief else None])
        try:
            return None if value.closed else packing.encode(value.tell())
        except OSError:  # the script iterates over the lines of a text file
            self.result.unsaved[path] = value
            return None

    def value(self, path: str, value: Any, depth: int) -> Any:
        kind: Any = type(value)
        if self._is_brief and (kind in (float, str) or issubclass(kind, np.floating | PurePath | date | timedelta)):
            return None
        known = self._known.path_of(value)
        if kind is Cursor:
            return self._cursor(path, value, known)
        if known is not None:
            self.result.referenced.add(known)
            return ["known", known]
        if kind in SCALARS:
            return ["packed", packing.encode(value)] if kind is int and value.bit_length() > 63 else value
        if (node := _immutable(value)) is not None:
            return node
        if id(value) in self._numbers:
            return None if self._is_brief else ["again", self._numbers[id(value)]]
        if depth > MAX_DEPTH or len(self.result.tensors) > MAX_TENSORS:
            return self._unsaved(path, value)
        number = self._numbers[id(value)] = len(self._numbers)
        self._alive.append(value)
        node = self._mutable(path, value, depth + 1)
        if node is None:
            self._numbers[id(value)] = -1
            return self._unsaved(path, value)
        return node if self._is_brief else ["new", number, *node]

    def _is_unchanged(self, value: Any, before: Any) -> bool:
        return is_same(value, before) and type(value) is not Cursor

    def _new_items(self, path: str, value: Any, before: list[Any]) -> list[Any] | None:
        if self._is_brief and len(value) > BRIEF_HOLDERS:
            return [len(value) - len(before)] if len(value) != len(before) else None
        if len(value) == len(before):
            is_equal = value == set(before) if isinstance(value, set) else all(map(operator.is_, value, before))
            if is_equal and Cursor not in map(type, before[:BRIEF_HOLDERS]):
                return None
            places = {} if is_equal or SCALARS.issuperset(map(type, before)) else {id(item): place for place, item in enumerate(before)}
            if places and all(id(item) in places for item in value):  # shuffled data
                return ["order", [places[id(item)] for item in value]]
            if self._is_brief and all(map(is_same, value, before)) and Cursor not in map(type, before):
                return None
        return ["items", self._items(path, value, 0)]

    def _mutable(self, path: str, value: Any, depth: int) -> list[Any] | None:
        kind: Any = type(value)
        if issubclass(kind, torch.Tensor):
            return self._tensor(value)
        if kind is np.ndarray and self._is_brief:
            return [list(value.shape), packing.encode(value.flat[:BRIEF_HOLDERS]) if value.dtype.kind in "biu" else None]
        if kind is np.ndarray or issubclass(kind, np.generic):
            packed = packing.encode(value)
            return None if packed is None else ["packed", packed]
        if kind is bytearray:
            return ["bytearray", bytes(value)]
        if kind in KINDS:
            return ["generator", KINDS[kind].name, packing.encode(KINDS[kind].take(value))]
        if kind in SEQUENCES.values():
            return ["sequence", kind.__name__, self._items(path, value, depth), getattr(value, "maxlen", None)]
        if issubclass(kind, tuple) and hasattr(kind, "_fields"):
            return ["named tuple", name_of(kind), self._items(path, value, depth)]
        if kind in DICTS.values():
            factory = self.value(path, getattr(value, "default_factory", None), depth)
            return ["dict", kind.__name__, self._pairs(path, value, depth, is_dict=True), factory]
        if can_rebuild(kind):
            pairs = self._pairs(path, dict(dict.items(value)), depth, is_dict=True) if isinstance(value, dict) else []
            return ["object", name_of(kind), self._pairs(path, attributes_of(value), depth, is_dict=False), pairs]
        if has_state(value) and not issubclass(kind, Optimizer | DataLoader | Dataset):  # such as a GradScaler for each epoch
            return ["state", name_of(kind), self.value(path, value.state_dict(), depth)]
        return None

    def _tensor(self, value: torch.Tensor) -> list[Any] | None:
        local = sharded.local(value.detach())
        if tensors.refusal(local) is not None or local.is_nested:
            return None
        if (path := self._known.path_of_view(local)) is not None:
            return ["view", path]
        self.result.tensors.append(local.clone() if local.is_inference() else local)
        number = len(self.result.tensors) - 1
        if sharded.is_distributed(value):
            return ["shard", number]
        strides = list(torch.empty_like(local, device="meta").stride())
        return ["tensor", number, value.is_cpu, strides, type(value) is nn.Parameter, value.is_leaf and value.requires_grad]

    def _items(self, path: str, value: Any, depth: int) -> list[Any]:
        items = list(value)
        if self._is_brief:
            last = [] if isinstance(value, set | frozenset) else items[-BRIEF_ITEMS:]
            return [len(items), *(self.value(path, item, depth) for item in last)]
        kinds = set(map(type, items))
        if kinds <= SCALARS - {int} or (kinds == {int} and max(map(abs, items)).bit_length() < 64):
            return ["plain", items]
        is_series = kinds == {torch.Tensor} and len(items) >= MIN_STACKED and not items[0].ndim
        if is_series and len({(one.shape, one.dtype, one.device) for one in items}) == 1 and not any(map(self._known.path_of, items)):
            return ["stacked", self.value(path, torch.stack(items).detach(), depth)]
        return ["each", [self.value(f"{path}[{number}]", item, depth) for number, item in enumerate(items)]]

    def _pairs(self, path: str, entries: Mapping[Any, Any], depth: int, *, is_dict: bool) -> list[Any]:
        pairs = []
        for key, child in self.first(entries, BRIEF_HOLDERS):
            node = self.value(f"{path}[{key!r:.40}]" if is_dict else f"{path}.{key}", child, depth)
            if node is not None or not self._is_brief:
                pairs.append([key if type(key) is str else self.value(path, key, depth), node])
        return pairs

    def _cursor(self, path: str, cursor: Cursor, known: str | None) -> list[Any]:
        if self._is_brief:
            return ["cursor", cursor.count]
        origin = None if cursor.origin is None else self._known.path_of(cursor.origin)
        if known is None and origin is None:
            self.result.unsaved[path] = cursor
        self.result.cursors.append(cursor)
        return ["cursor", len(self.result.cursors) - 1, cursor.count, known, origin]

    def _unsaved(self, path: str, value: Any) -> list[Any] | None:
        is_harmless = _is_harmless(value)
        if not is_harmless:
            self.result.unsaved[path] = value
        return None if self._is_brief else ["keep", name_of(type(value)), is_harmless]


def lost_of(found: Capture, remade: Container[int]) -> list[str]:
    """Return the paths of the unsaved objects that a restart does not make again. `remade` has the ids of those that it does."""
    return [path for path, value in found.unsaved.items() if id(value) not in remade]


def _immutable(value: Any) -> list[Any] | None:
    kind: Any = type(value)
    if kind is range:
        return ["range", value.start, value.stop, value.step]
    if kind is torch.device or kind is torch.dtype:
        return [kind.__name__, str(value)]
    if issubclass(kind, PurePath):
        return ["path", str(value)]
    if kind is datetime:
        return ["datetime", value.isoformat()]
    if kind is timedelta:
        return ["timedelta", value.days, value.seconds, value.microseconds]
    if issubclass(kind, enum.Enum):
        return ["member", name_of(kind), value.name]
    if value is list or value is int or value is float or value is dict or value is set:
        return ["factory", value.__name__]
    return None


@functools.lru_cache(maxsize=4096)
def _is_of_process(kind: Any) -> bool:
    modules = [f"{base.__module__}." for base in kind.__mro__ if base.__module__ != "contextlib" or base is kind]
    return any(module.startswith(f"{name}.") for module in modules for name in _OF_THE_PROCESS)


def _is_harmless(value: Any) -> bool:
    kind: Any = type(value)
    if is_raw_iterator(value):
        return kind is GeneratorType and value.gi_frame is None  # it has run out
    if issubclass(kind, io.IOBase):
        return bool(value.closed or not value.readable())
    if kind is FunctionType:  # a closure has state of its own
        return value.__closure__ is None or not holders.is_projects(value)
    return issubclass(kind, type | ModuleType | MethodType | type(len) | BaseException) or _is_of_process(kind)
