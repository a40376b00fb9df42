"""Turn the nodes that `encoder` has saved back into values, in the restarted script.

A *node* is the stored form of a value, and `encoder` lists the kinds. The *set-up* is the script's
code before its training. No code that a snapshot names is imported or called.
"""

from __future__ import annotations

import functools
import logging
import os
import sys
import threading
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from datetime import date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from types import FunctionType, MethodType
from typing import Any

import numpy as np
import torch
from torch import nn

from unbroken.state import packing, sharded
from unbroken.state.discovery import entries, functions, library_data
from unbroken.state.discovery.clocks import CLOCKS
from unbroken.state.discovery.graph import ABSENT, ObjectGraph
from unbroken.state.discovery.kinds import (
    DICTS,
    FACTORIES,
    LOCKS,
    SEQUENCES,
    Kind,
    can_rebuild,
    kind_of,
    name_of,
    native_bases,
)
from unbroken.state.discovery.tasks import TaskHandle
from unbroken.state.discovery.views import ViewBuilder
from unbroken.state.generators import BY_NAME, KINDS


class Missing(Exception):
    """The restarted script has no counterpart of a saved value, and the decoder cannot create one.

    `is_harmless` is True if the missing value needs no report, like a logger or a progress bar.
    """

    def __init__(self, *, is_harmless: bool = False) -> None:
        self.is_harmless = is_harmless


class Lost(Missing):
    """A missing value that was surely state, such as an object with one unrestorable attribute."""


class Decoder:
    """Decodes the nodes of one `Encoder`, in their order.

    Each method takes `live`, the value that the restarted script has in that place, or `ABSENT`. It
    supplies what no snapshot holds, such as a function or a local class. If code that the restart
    has run again has created `live`, it is filled in place, because other objects may refer to it.

    Attributes:
        has_container_attributes: False for an older snapshot, which lacks the attributes of the
            script's dict and list subclasses. Such a container is then filled through its own
            methods, so that those update the attributes.
    """

    has_container_attributes = True

    def __init__(
        self,
        graph: ObjectGraph,
        tensors: Sequence[torch.Tensor] | Mapping[int, torch.Tensor],
        device: torch.device,
    ) -> None:
        self.graph = graph
        self.tensors = tensors
        self.device = device
        self._built: dict[int, Any] = {}
        """The objects of the "new" nodes so far, by the number that an "again" node gives."""
        self._views = ViewBuilder(graph, self._built)
        self._taken: set[int] = set()
        """The ids of live objects that must not be filled with saved values, or not a
        second time.
        """

    def value(self, node: Any, live: Any) -> Any:
        """Return the value of a node. Raises Missing if this process cannot supply it."""
        if type(node) is not list:
            return node
        match node:
            case ["known", path, *_] if path in self.graph.objects:
                return self.graph.objects[path]
            case ["known", _, constant]:
                return self.value(constant, live)
            case ["audited", path, number] if watch := self.graph.audit.watches.get(path):
                if number < len(watch.members):
                    return watch.members[number]
            case ["pid"]:
                return os.getpid()
            case ["again", number] if number in self._built:
                return self._built[number]
            case ["again", -1] if live is not ABSENT:
                return live
            case ["again", -1]:  # an unsavable object, which is reported where it appears first
                raise Missing(is_harmless=True)
            case ["keep", name, is_harmless]:
                if name_of(type(live)) != name:
                    raise Missing(is_harmless=is_harmless)
                return live
            case ["clock", name]:
                # Read the clock anew. The reading in `live` predates `Timers`, so the next snapshot
                # would save it as an ordinary number.
                return CLOCKS[name]()
            case ["task", progress, arguments]:
                return self._task(self.graph.objects.get(progress), arguments, live)
            case ["new", number, *content]:
                if id(live) in self._taken:  # so are its items, such as a dataset's samples
                    self._taken.update(map(id, _items_in(live)))
                self._built[number] = value = self.new(number, content, live)
                return value
        return _immutable(node)

    def new(self, number: int, content: list[Any], live: Any) -> Any:
        """Build the object of the node `["new", number, *content]`, or fill `live` with it."""
        match content:
            case ["tensor", index, is_cpu, strides, is_parameter, requires_grad]:
                saved = self.tensors[index]
                tensor = torch.empty_strided(
                    saved.shape, strides, dtype=saved.dtype, device="cpu" if is_cpu else self.device
                ).copy_(saved)
                return _trainable(tensor, is_parameter, requires_grad)
            case ["tensor", *plain, list(placement)]:
                return self._views.place(self.new(number, ["tensor", *plain], live), placement)
            case ["inline", data, is_cpu, is_parameter, requires_grad]:
                tensor = packing.decode(data).to("cpu" if is_cpu else self.device)
                return _trainable(tensor, is_parameter, requires_grad)
            case ["shard", index] if isinstance(live, torch.Tensor) and sharded.is_distributed(
                live
            ):
                sharded.local(tensor := live.detach().clone()).copy_(self.tensors[index])
                return tensor
            case ["view", path] if path in self.graph.objects:
                return self.graph.objects[path].detach()
            case ["array", index]:
                return self.tensors[index].numpy().copy()
            case ["packed", data]:
                return packing.decode(data)
            case ["parts", parts]:
                value = library_data.build(self.value(parts, ABSENT))
                return library_data.fill(live, value) if self._claim(live, type(value)) else value
            # The restart may have made it again. But a scheduler of the set-up has another lambda.
            case ["function", *place] if self._is_remade(live, place):
                return live
            case ["function", *place]:
                if (function := functions.function_at(*place)) is None:
                    raise Missing(is_harmless=not self._is_of_set_up(live))
                return function
            case ["code", *address] if (code := functions.code_at(*address)) is not None:
                # The snapshot would have named the set-up's own function by its path, so the
                # script has defined that name again.
                is_own = type(code) is FunctionType and self.graph.is_from_project(code)
                if is_own and self._is_of_set_up(code):
                    raise Lost
                return code
            case ["method", owner, *address] if function := functions.code_at(*address):
                return MethodType(function, self.value(owner, ABSENT))
            case ["partial", args, keywords, *address] if function := functions.code_at(*address):
                return functools.partial(function, *args, **keywords)
            case ["code" | "method" | "partial", *_] if callable(live) and not self._is_of_set_up(
                live
            ):
                return live  # its module is not imported yet
            case ["compiled", inner, options]:
                return torch.compile(self.value(inner, ABSENT), **packing.decode(options))
            case ["exhausted"]:
                return iter(())
            case ["lock", index]:
                is_made = type(live) is LOCKS[index]
                return live if is_made else threading.RLock() if index else threading.Lock()
            case ["logger", name]:
                return logging.getLogger(name)
            case ["bytearray", data]:
                return bytearray(data)
            case ["generator", name, state]:
                if KINDS.get(type(live)) is not BY_NAME[name] or not self._claim(live, type(live)):
                    return BY_NAME[name].make(packing.decode(state))
                put_state(live, state)
                return live
            case ["sequence", name, items, limit]:
                return self._sequence(number, SEQUENCES[name], items, limit, live)
            case ["named tuple", name, items]:
                return tuple.__new__(self._class(name, live), self.items(items, live))
            case ["dict", name, pairs, factory]:
                return self._dict(number, DICTS[name], pairs, factory, live)
            case ["object", name, attributes, pairs]:
                return self._object(number, self._class(name, live), attributes, pairs, live)
            case ["state", name, state] if name_of(type(live)) == name and self._claim(
                live, type(live)
            ):
                live.load_state_dict(self.value(state, ABSENT))
                return live
        raise Missing

    def _is_remade(self, live: Any, place: list[Any]) -> bool:
        """Return True for a function that is not the set-up's, unless it is surely another one."""
        if type(live) is not FunctionType or self._is_of_set_up(live):
            return False
        return functions.place_of(live) == place or functions.function_at(*place) is None

    def _class(self, name: str, live: Any) -> Any:
        """Like `class_named`, but also for a class that the set-up has defined in a function."""
        if "<locals>" in name:
            classes = (cls for _, cls in self.graph.of_type(type) if name_of(cls) == name)
            return next(classes, None) or class_named(name, live)
        return class_named(name, live)

    def _task(self, progress: Any, arguments: dict[str, Any], live: Any) -> Any:
        if type(live) is TaskHandle and live.task is not None:
            live.progress().update(live, **arguments)  # type: ignore[union-attr]
            return live
        if progress is None:
            raise Missing(is_harmless=True)
        return progress.add_task(**arguments)

    def _sequence(
        self, number: int, kind: Any, items: list[Any], limit: int | None, live: Any
    ) -> Any:
        if kind not in entries.SEQUENCES:
            return kind(self.items(items, live))
        value = deque(maxlen=limit) if kind is deque else kind()
        if self._claim(live, kind) and getattr(live, "maxlen", None) == limit:
            value = live
        self._built[number] = value
        self.fill(value, self.items(items, live))
        return value

    def items(self, node: list[Any], live: Any) -> list[Any]:
        how, content = node
        if how == "plain":
            return list(content)
        if how == "stacked":
            return [one.clone() for one in self.value(content, ABSENT)]
        olds = entries.items_of(live) if isinstance(live, list | tuple | deque) else []
        return [
            self.value(item, olds[place] if place < len(olds) else ABSENT)
            for place, item in enumerate(content)
        ]

    def _dict(self, number: int, kind: Any, pairs: list[Any], factory: Any, live: Any) -> Any:
        self._built[number] = value = live if self._claim(live, kind) else kind()
        if factory is not None:
            value.default_factory = self.value(factory, getattr(live, "default_factory", None))
        self.assign(value, self.pairs(pairs, _entries_of_dict(live)))
        return value

    def _object(
        self, number: int, kind: Any, attributes: list[Any] | None, pairs: list[Any], live: Any
    ) -> Any:
        if not can_rebuild(kind):
            raise Missing
        self._built[number] = value = (
            live if self._claim(live, kind) else native_bases(kind)[0].__new__(kind)
        )
        of_live = entries.attributes_of(live) if type(live) is kind else None
        if of_live and value is not live:  # the script's object stays whole, as a model must
            self._taken.update(map(id, of_live.values()))
        try:
            wanted = self.pairs(attributes or [], of_live or {})
        except Missing as missing:
            raise Lost from missing
        if not isinstance(value, dict):
            entries.assign(value, entries.attributes_of(value) or {}, wanted)
            return value
        if attributes is None:  # its entries are its attributes
            object.__setattr__(value, "__dict__", value)
        elif kind.__dictoffset__:
            entries.assign(vars(value), dict(vars(value)), wanted)
        entries.assign(value, _entries_of_dict(value), self.pairs(pairs, _entries_of_dict(value)))
        return value

    def pairs(self, pairs: list[Any], live: Mapping[Any, Any]) -> dict[Any, Any]:
        found = {}
        for key_node, node in pairs:
            key = self.value(key_node, ABSENT)
            found[key] = self.value(node, live.get(key, ABSENT))
        return found

    def _claim(self, live: Any, kind: Any) -> bool:
        """Return True if `live` may be filled in place as a `kind`. Only the first claim succeeds.

        An object of the set-up is never claimed: a node that means it would have given its path.
        """
        is_free = (
            type(live) is kind and not self._is_of_set_up(live) and id(live) not in self._taken
        )
        self._taken.add(id(live))
        return is_free

    def _is_of_set_up(self, live: Any) -> bool:
        return self.graph.path_of(live) is not None or bool(self.graph.audit.place_of(live))

    def assign(self, holder: Any, wanted: Mapping[Any, Any]) -> None:
        """Make the entries of a holder equal to `wanted`, in a dict also in their order."""
        live = self.graph.entries_of(holder) or {}
        if self.has_container_attributes or not isinstance(holder, dict):
            entries.assign(holder, live, wanted)
            return
        if not entries.begins_with(wanted, live):
            holder.clear()
            live = {}
        for key, value in wanted.items():
            if live.get(key, ABSENT) is not value:
                holder[key] = value

    def fill(self, sequence: Any, items: list[Any]) -> None:
        """Replace the items of a list, deque or set."""
        cls = entries.base_of(sequence) if self.has_container_attributes else type(sequence)
        if isinstance(sequence, set):
            # Its order depends on the size that it has had, which `clear` would forget.
            for item in set(entries.items_of(sequence)).difference(items):
                cls.discard(sequence, item)
            cls.update(sequence, items)
            if list(map(hash, entries.items_of(sequence))) == list(map(hash, items)):
                return
        cls.clear(sequence)
        (cls.update if isinstance(sequence, set) else cls.extend)(sequence, items)


def _trainable(tensor: torch.Tensor, is_parameter: bool, requires_grad: bool) -> torch.Tensor:
    if is_parameter:
        return nn.Parameter(tensor, requires_grad)
    return tensor.requires_grad_(requires_grad)


def _items_in(live: Any) -> Iterable[Any]:
    if isinstance(live, list | tuple | deque):
        return entries.items_of(live)
    return _entries_of_dict(live).values()


def _entries_of_dict(value: Any) -> dict[Any, Any]:
    return (entries.read(value) or {}) if isinstance(value, dict) else {}


def _immutable(node: list[Any]) -> Any:
    match node:
        case ["packed", data]:
            return packing.decode(data)
        case ["range", *numbers]:
            return range(*numbers)
        case ["complex", *numbers]:
            return complex(*numbers)
        case ["device", name]:
            return torch.device(name)
        case ["dtype" | "torch constant", name]:
            return getattr(torch, name.removeprefix("torch."))
        case ["numpy dtype", code]:
            return np.dtype(code)
        case ["slice", *parts]:
            return slice(*parts)
        case ["ellipsis"]:
            return ...
        case ["Fraction", text]:
            return Fraction(text)
        case ["Decimal", text]:
            return Decimal(text)
        case ["date", text]:
            return date.fromisoformat(text)
        case ["path", text]:
            return Path(text)
        case ["datetime", text]:
            return datetime.fromisoformat(text)
        case ["timedelta", *numbers]:
            return timedelta(*numbers)
        case ["flags", name, bits]:
            return class_named(name, None)(bits)
        case ["member", name, member]:
            return class_named(name, None).__members__[member]
        case ["factory", name]:
            return FACTORIES[name]
    raise Missing


def class_named(name: str, live: Any) -> Any:
    """Find a class among the modules that are loaded."""
    if name_of(type(live)) == name:
        return type(live)
    module, _, qualified = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in qualified.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    if isinstance(found, type):
        return found
    # `Item = NamedTuple("Item", ...)` in the body of a class lacks that class in its name.
    members = getattr(sys.modules.get(module), "__dict__", {}).values()
    nested = (vars(outer).get(qualified) for outer in members if issubclass(type(outer), type))
    candidates = {one for one in nested if issubclass(type(one), type) and name_of(one) == name}
    if len(candidates) != 1:
        raise Missing
    return candidates.pop()


def put_state(value: Any, state: bytes) -> None:
    """Invert `encoder.state_of`."""
    if type(value) in KINDS:
        KINDS[type(value)].put(value, packing.decode(state))
    elif kind_of(value) is Kind.FILE:
        value.seek(packing.decode(state))
    elif hasattr(value, "frombytes") or isinstance(value, bytearray):  # these may have grown
        del value[:]
        (value.frombytes if hasattr(value, "frombytes") else value.extend)(state)
    else:
        memoryview(value).cast("B")[:] = state
