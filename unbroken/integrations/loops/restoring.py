"""Give variables and known objects the values that `saving` has described. No code that a snapshot names is imported or called."""

from __future__ import annotations

import functools
import operator
import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timedelta
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from torch import nn
from torch.utils.data import Dataset

from unbroken.integrations.loops import holders
from unbroken.integrations.loops.cursors import Cursor
from unbroken.integrations.loops.known import BUFFERS, Holder, Known
from unbroken.integrations.loops.saving import DICTS, SEQUENCES, attributes_of, can_rebuild, name_of
from unbroken.state import packing, sharded
from unbroken.state.generators import BY_NAME, KINDS

_FACTORIES = {kind.__name__: kind for kind in (list, int, float, dict, set)}
_ABSENT = object()


class _Missing(Exception):
    """This process has no counterpart of a saved value."""

    def __init__(self, *, is_harmless: bool = False) -> None:
        self.is_harmless = is_harmless


class Restorer:
    """Restores one capture.

    Args:
        saved: Its "data" and "tensors", and for each of its "cursors" the number of a goal.
        goals: The saved states of all cursors of the snapshot.
        aimed: The cursors that repeat them so far, by that number. It is shared between the captures.

    Attributes:
        missing: The paths of what could not be restored.
    """

    def __init__(
        self, known: Known, saved: Mapping[str, Any], goals: Sequence[Mapping[str, Any]], aimed: dict[int, Cursor], device: torch.device
    ) -> None:
        self._known, self._saved, self._goals, self._aimed, self._device = known, saved, goals, aimed, device
        self._built: dict[int, Any] = {}
        self._taken: set[int] = set()
        """The ids of live objects that must not be filled with saved values, or not a second time."""
        self._writes: list[Callable[[], None]] = []
        self.missing: list[str] = []

    def restore(self, frames: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Restore the known objects, and return what to assign in each frame, given its present variables."""
        data, known = self._saved["data"], self._known
        assigned = [self._variables(nodes, live) for nodes, live in zip(data["frames"], frames, strict=False)]
        for path, holder in known.holders.items():
            self._holder(path, holder, data["changes"].get(path))
        self.missing += [path for path in data["changes"] if path not in known.holders]

        # Only now, because the cursors above have run the script's generators, which change these objects.
        for write in self._writes:
            write()
        for path, state in data["states"].items():
            if state is not None and path in known.with_state:
                _put_state(known.with_state[path], state)
        return assigned

    def _variables(self, nodes: Mapping[str, Any], live: Mapping[str, Any]) -> dict[str, Any]:
        changed = [[name, node] for name, node in nodes.items() if node != ["same"]]
        before = self._known.variables
        return {name: before[name] for name, node in nodes.items() if node == ["same"] and name in before} | self._entries(
            "", changed, live
        )

    def _entries(self, path: str, pairs: Sequence[Any], live: Mapping[Any, Any]) -> dict[Any, Any]:
        """Return the entries that can be restored."""
        found, is_whole = {}, True
        for key_node, node in pairs:
            try:
                key = self._value(key_node, _ABSENT)
                found[key] = self._value(node, live.get(key, _ABSENT))
            except _Missing as missing:
                is_whole = False
                if not missing.is_harmless:
                    self.missing.append(f"{path}.{key_node}" if path else key_node)
        if is_whole or not path:
            return found
        # A flag may say that the missing file or client is open.
        return {key: value for key, value in found.items() if type(value) is not bool}

    def _holder(self, path: str, holder: Holder, change: list[Any] | None) -> None:
        value, before = holder
        if change is not None:  # later snapshots take these for unchanged, even those that have no path
            self._taken.update(map(id, before if isinstance(before, list) else before.values()))
        if isinstance(before, list):
            try:
                items = before if change is None else self._changed_items(change, value, before)
            except (_Missing, IndexError):
                self.missing.append(path)
                return
            self._writes.append(functools.partial(_fill_if_other, value, items))
            return
        live = holders.entries_of(value) or {}
        _, pairs, dropped = change or (None, [], [])
        wanted = dict(before)
        for key in dropped:
            wanted.pop(self._value(key, _ABSENT), None)
        wanted |= self._entries(path, pairs, live)
        is_cache = change is None and issubclass(type(value), Dataset)
        if not is_cache:
            self._writes.append(functools.partial(_assign, value, wanted))

    def _changed_items(self, change: list[Any], live: Any, before: list[Any]) -> list[Any]:
        return [before[place] for place in change[1]] if change[0] == "order" else self._items(change[1], live)

    def _value(self, node: Any, live: Any) -> Any:
        if type(node) is not list:
            return node
        match node:
            case ["known", path] if path in self._known.objects:
                return self._known.objects[path]
            case ["again", number] if number in self._built:
                return self._built[number]
            case ["again", -1] if live is not _ABSENT:
                return live
            case ["again", -1]:  # it is reported where it appears first
                raise _Missing(is_harmless=True)
            case ["keep", name, is_harmless]:
                if name_of(type(live)) != name:
                    raise _Missing(is_harmless=is_harmless)
                return live
            case ["cursor", number, count, path, origin]:
                return self._cursor(self._saved["cursors"][number], count, path, origin, live)
            case ["new", number, *content]:
                # An object that the code at the start of the epoch has made is filled in place, because others may refer to it.
                is_shard = content[0] == "shard"  # its counterpart is only read
                is_free = is_shard or (self._known.path_of(live) is None and id(live) not in self._taken)
                self._taken.add(id(live))
                self._built[number] = value = self._new(number, content, live if is_free else _ABSENT)
                return value
        return _immutable(node)

    def _new(self, number: int, content: list[Any], live: Any) -> Any:
        match content:
            case ["tensor", index, is_cpu, strides, is_parameter, requires_grad]:
                saved = self._saved["tensors"][index]
                tensor = torch.empty_strided(saved.shape, strides, dtype=saved.dtype, device="cpu" if is_cpu else self._device).copy_(saved)
                return nn.Parameter(tensor, requires_grad) if is_parameter else tensor.requires_grad_(requires_grad)
            case ["shard", index] if isinstance(live, torch.Tensor) and sharded.is_distributed(live):
                sharded.local(tensor := live.detach().clone()).copy_(self._saved["tensors"][index])
                return tensor
            case ["view", path] if path in self._known.objects:
                return self._known.objects[path].detach()
            case ["packed", data]:
                return packing.decode(data)
            case ["bytearray", data]:
                return bytearray(data)
            case ["generator", name, state]:
                if KINDS.get(type(live)) is not BY_NAME[name]:
                    return BY_NAME[name].make(packing.decode(state))
                _put_state(live, state)
                return live
            case ["sequence", name, items, limit]:
                return self._sequence(number, SEQUENCES[name], items, limit, live)
            case ["named tuple", name, items]:
                return tuple.__new__(_class_named(name, live), self._items(items, live))
            case ["dict", name, pairs, factory]:
                return self._dict(number, DICTS[name], pairs, factory, live)
            case ["object", name, attributes, pairs]:
                return self._object(number, _class_named(name, live), attributes, pairs, live)
            case ["state", name, state] if name_of(type(live)) == name:
                live.load_state_dict(self._value(state, _ABSENT))
                return live
        raise _Missing

    def _sequence(self, number: int, kind: Any, items: list[Any], limit: int | None, live: Any) -> Any:
        if kind not in holders.SEQUENCES:
            return kind(self._items(items, live))
        self._built[number] = value = live if type(live) is kind else deque(maxlen=limit) if kind is deque else kind()
        holders.fill(value, self._items(items, live))
        return value

    def _items(self, node: list[Any], live: Any) -> list[Any]:
        how, content = node
        if how == "plain":
            return list(content)
        if how == "stacked":
            return [one.clone() for one in self._value(content, _ABSENT)]
        olds = list(live) if isinstance(live, list | tuple | deque) else []
        return [self._value(item, olds[place] if place < len(olds) else _ABSENT) for place, item in enumerate(content)]

    def _dict(self, number: int, kind: Any, pairs: list[Any], factory: Any, live: Any) -> Any:
        self._built[number] = value = live if type(live) is kind else kind()
        if factory is not None:
            value.default_factory = self._value(factory, value.default_factory)
        _assign(value, self._pairs(pairs, dict(live) if isinstance(live, dict) else {}))
        return value

    def _object(self, number: int, kind: Any, attributes: list[Any], pairs: list[Any], live: Any) -> Any:
        if not can_rebuild(kind):
            raise _Missing
        is_live = type(live) is kind
        base: Any = next(base for base in kind.__mro__ if isinstance(vars(base).get("__new__"), type(len)))
        self._built[number] = value = live if is_live else base.__new__(kind)
        for key, child in self._pairs(attributes, attributes_of(live) if is_live else {}).items():
            if isinstance(value, dict):
                vars(value)[key] = child
            else:
                holders.put(value, key, child)
        for key, child in self._pairs(pairs, dict(dict.items(value)) if pairs else {}).items():
            (OrderedDict if isinstance(value, OrderedDict) else dict).__setitem__(value, key, child)
        return value

    def _pairs(self, pairs: list[Any], live: Mapping[Any, Any]) -> dict[Any, Any]:
        keys = [self._value(key, _ABSENT) for key, _ in pairs]
        return {key: self._value(node, live.get(key, _ABSENT)) for key, (_, node) in zip(keys, pairs, strict=True)}

    def _cursor(self, number: int, count: int, path: str | None, origin: str | None, live: Any) -> Cursor:
        if number not in self._aimed:
            goal, objects = self._goals[number], self._known.objects
            cursor: Any = objects.get(path) if path is not None else live
            is_remade = type(cursor) is Cursor and self._known.path_of(cursor) == path and cursor.goal is None and cursor.count <= count
            if is_remade:
                cursor.aim(goal)
            elif origin in objects:
                cursor = Cursor(objects[origin])
                cursor.aim(goal)
                cursor.start(cursor.origin)
            else:
                raise _Missing
            self._aimed[number] = cursor
        self._aimed[number].advance(count)
        return self._aimed[number]


def _immutable(node: list[Any]) -> Any:
    match node:
        case ["packed", data]:
            return packing.decode(data)
        case ["range", *numbers]:
            return range(*numbers)
        case ["device", name]:
            return torch.device(name)
        case ["dtype", name]:
            return getattr(torch, name.removeprefix("torch."))
        case ["path", text]:
            return Path(text)
        case ["datetime", text]:
            return datetime.fromisoformat(text)
        case ["timedelta", *numbers]:
            return timedelta(*numbers)
        case ["member", name, member]:
            return _class_named(name, None).__members__[member]
        case ["factory", name]:
            return _FACTORIES[name]
    raise _Missing


def _class_named(name: str, live: Any) -> Any:
    """Find a class among the modules that are loaded."""
    if name_of(type(live)) == name:
        return type(live)
    module, _, qualified = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in qualified.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    if not isinstance(found, type):
        raise _Missing
    return found


def _assign(holder: Any, wanted: Mapping[Any, Any]) -> None:
    """Make the entries of a holder equal to `wanted`, in a dict also in their order."""
    live = holders.entries_of(holder) or {}
    if isinstance(holder, dict) and list(live) != list(wanted)[: len(live)]:
        holder.clear()
        live = {}
    for key in live.keys() - wanted.keys():
        if not isinstance(live[key], ModuleType):  # an import has added it to its package
            holders.drop(holder, key)
    for key, value in wanted.items():
        if live.get(key, _ABSENT) is not value:
            holders.put(holder, key, value)


def _fill_if_other(sequence: Any, items: list[Any]) -> None:
    if len(sequence) != len(items) or not all(map(operator.is_, sequence, items)):
        holders.fill(sequence, items)


def _put_state(value: Any, state: bytes) -> None:
    if type(value) in KINDS:
        KINDS[type(value)].put(value, packing.decode(state))
    elif not issubclass(type(value), BUFFERS):
        value.seek(packing.decode(state))
    elif hasattr(value, "frombytes") or isinstance(value, bytearray):  # these may have grown
        del value[:]
        (value.frombytes if hasattr(value, "frombytes") else value.extend)(state)
    else:
        memoryview(value).cast("B")[:] = state
