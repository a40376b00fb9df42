"""Store an object that a program has put into a hook's checkpoint or a callback's state, so that
the program gets that object back, and not a dict.

    checkpoint["loss_fn"] = self.criterion    a part of the trained model: only its name is stored
    return {"average": self.average}          any other object: its attributes are stored

A restart fills the object that its set-up has in the same place, because others may refer to it. If
there is none, it creates one from the attributes. An object is stored as a *node*: a list whose
first item is its kind. `state/discovery/encoder.py` defines most kinds, and this module adds two:

    ["stateful", class, attributes or None, state]    has `state_dict`, and is given it again
    ["subclass", class, content, attributes]          extends a built-in container, number or text
"""

from __future__ import annotations

import inspect
import weakref
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping
from copy import copy
from itertools import chain
from typing import Any

import msgspec
import torch
from torch import nn

from unbroken.core.log import logger
from unbroken.state import sharded
from unbroken.state.discovery import entries
from unbroken.state.discovery.decoder import Decoder, Missing, class_named
from unbroken.state.discovery.encoder import Encoder
from unbroken.state.discovery.graph import ABSENT, ObjectGraph
from unbroken.state.discovery.kinds import Kind, can_rebuild, kind_of, name_of, native_bases
from unbroken.state.flatten import has_state
from unbroken.state.restore import load_optimizer

OBJECT_KEY = "__unbroken_object__"
"""Marks a dict that stands for an object, and holds the name of its class."""

MAX_BYTES_BESIDE_STATE = 1 << 20
"""An object whose attributes exceed its `state_dict` by more is stored without them.

It may refer to a frozen teacher or to a table, which each snapshot would copy.
"""

_EXTENDED = (list, tuple, set, frozenset, str, bytes, int, float)


class ObjectCodec:
    """Encodes and decodes the objects in one training's state. Create it before the restore.

    Args:
        model: The trained model, which the snapshot holds already.
        others: Returns further objects that it holds, such as the optimizers, by name.
        device: Where a new tensor goes, unless it was on the CPU.

    Attributes:
        stored_modules: The modules that were encoded or decoded with their attributes.
    """

    def __init__(
        self,
        model: nn.Module | None = None,
        others: Callable[[], Mapping[str, Any]] = dict,
        device: torch.device | None = None,
    ) -> None:
        self._model = model
        self._others = others
        self._device = torch.device("cpu") if device is None else device
        self._initial_modules = weakref.WeakValueDictionary(self._modules())
        self._keeps_attributes: dict[type, bool] = {}
        """For each class with a `state_dict`, whether its attributes are stored too."""
        self._missing: dict[str, str] = {}
        self.stored_modules: weakref.WeakSet[nn.Module] = weakref.WeakSet()

    def encode(self, path: str, value: Any) -> tuple[dict[str, Any] | None, dict[str, Any]]:
        """Return the stored form, or None if there is none, and by path the parts that it lacks."""
        encoder = _ObjectEncoder(self._graph(), self._keeps_attributes, self.stored_modules)
        try:
            node = encoder.value(path, value)
            data = msgspec.msgpack.encode(node)
        except Exception:  # noqa: BLE001
            # Any object may be here, and the script has not asked us to save it.
            return None, {path: value}
        if type(node) is list and node[0] == "keep":
            return None, {path: value}
        stored: dict[str, Any] = {
            OBJECT_KEY: name_of(type(value)),
            "node": data,
            "tensors": [tensor.detach() for tensor in encoder.tensors],
        }
        return stored, encoder.unsaved

    def decode(self, path: str, stored: Mapping[str, Any], read_live: Callable[[], Any]) -> Any:
        """Return the object, or else what `read_live` returns. That may be `ABSENT`."""
        graph = self._graph()
        graph.name_tensors()
        node = msgspec.msgpack.decode(stored["node"])
        is_named = type(node) is list and node[0] == "known" and node[1] in graph.objects
        live = ABSENT if is_named else read_live()
        self._missing.pop(path, None)
        try:
            value = _ObjectDecoder(graph, stored["tensors"], self._device).value(node, live)
        except Missing:
            self._missing[path] = stored[OBJECT_KEY].partition(":")[2]
            return live
        if isinstance(value, nn.Module) and not is_named:
            self.stored_modules.update(value.modules())
        return value

    def report_missing(self) -> None:
        """Name the objects that have not come back. Call after the start-up hooks.

        Those may create an object that an earlier `decode` has lacked.
        """
        for path, name in self._missing.items():
            logger.warning(
                f"{path}: a restart cannot create this {name}, so it is what the set-up "
                "has made. Create the object before training begins, or save its state_dict()."
            )
        self._missing.clear()

    def _modules(self) -> list[tuple[str, nn.Module]]:
        if self._model is None:
            return []
        return list(self._model.named_modules(prefix="model", remove_duplicate=False))

    def _graph(self) -> _NamedObjects:
        """Leave out a module that training has put into the model, because a restart lacks it.

        It is stored with its attributes, which refer to its tensors by name.
        """
        graph = _NamedObjects(self._model)
        for name, module in self._modules():
            if module is self._initial_modules.get(name):
                graph.register(name, module)
        for name, value in self._others().items():
            graph.register(name, value)
        return graph


class _NamedObjects(ObjectGraph):
    """The objects that other parts of the snapshot restore. None of them is looked into."""

    def __init__(self, model: nn.Module | None) -> None:
        super().__init__()
        self._model = model

    def name_tensors(self) -> None:
        """Add the model's tensors, which most values do not need. Idempotent."""
        model, self._model = self._model, None
        if model is not None:
            for name, tensor in chain(model.named_parameters(), model.named_buffers()):
                self.register(f"model.{name}", tensor)


class _ObjectEncoder(Encoder):
    graph: _NamedObjects

    def __init__(
        self,
        graph: _NamedObjects,
        keeps_attributes: dict[type, bool],
        stored_modules: weakref.WeakSet[nn.Module],
    ) -> None:
        super().__init__(graph)
        self._keeps_attributes = keeps_attributes
        self._stored_modules = stored_modules

    def value(self, path: str, value: Any, depth: int = 0) -> Any:
        if kind_of(value) is Kind.TENSOR:
            self.graph.name_tensors()
        return super().value(path, value, depth)

    def mutable(self, path: str, value: Any, depth: int) -> list[Any] | None:
        cls: Any = type(value)
        kind = kind_of(value)
        # A shard would not fit another number of ranks. The search for held state saves it.
        if kind is Kind.TENSOR and sharded.is_distributed(value):
            return None
        if kind is Kind.MODULE:
            self._stored_modules.add(value)
        if kind in (Kind.OBJECT, Kind.MODULE, Kind.OPTIMIZER, Kind.DATA) and has_state(value):
            return self._stateful(path, value, depth)
        if (content := super().mutable(path, value, depth)) is not None:
            return content
        base = _extended_class(cls)
        if base is None:
            return None
        is_container = issubclass(base, list | tuple | set | frozenset)
        # The subclass's own conversion may give something else, as that of an enum does.
        plain = base(entries.items_of(value)) if is_container else base.__getnewargs__(value)[0]
        attributes = self.pairs(path, entries.attributes_of(value) or {}, depth, is_dict=False)
        return ["subclass", name_of(cls), self.value(path, plain, depth), attributes]

    def _stateful(self, path: str, value: Any, depth: int) -> list[Any] | None:
        cls: Any = type(value)
        if cls not in self._keeps_attributes:
            self._keeps_attributes[cls] = True  # for the trial, in which the class may recur
            self._keeps_attributes[cls] = self._are_attributes_storable(path, value, depth)
        attributes = super().mutable(path, value, depth) if self._keeps_attributes[cls] else None
        if attributes is not None and isinstance(value, nn.Module):
            return attributes
        return ["stateful", name_of(cls), attributes, self.value(path, _state_of(value), depth)]

    def _are_attributes_storable(self, path: str, value: Any, depth: int) -> bool:
        """Encode the object on trial, to learn if its attributes are storable and small."""
        cls: Any = type(value)
        if not can_rebuild(cls):
            return False
        whole, state = (
            _ObjectEncoder(self.graph, self._keeps_attributes, self._stored_modules)
            for _ in range(2)
        )
        num_bytes = whole.size_of(whole.value(path, value, depth))
        if whole.unsaved or isinstance(value, nn.Module):
            return not whole.unsaved
        state_bytes = state.size_of(state.value(path, _state_of(value), depth))
        return num_bytes <= state_bytes + MAX_BYTES_BESIDE_STATE

    def size_of(self, node: Any) -> int:
        """Return the bytes of this encoder's only result, with each tensor's memory once."""
        by_address = {tensor.data_ptr(): tensor.nbytes for tensor in self.tensors}
        return len(msgspec.msgpack.encode(node)) + sum(by_address.values())

    def _is_harmless(self, value: Any) -> bool:
        # Each metric of torchmetrics keeps the signature of its `update`.
        return type(value) is inspect.Signature or super()._is_harmless(value)


class _ObjectDecoder(Decoder):
    def new(self, number: int, content: list[Any], live: Any) -> Any:
        match content:
            case ["stateful", name, attributes, state]:
                return self._stateful(number, name, attributes, state, live)
            case ["subclass", name, plain, attributes]:
                return self._subclass(class_named(name, live), plain, attributes, live)
        value = super().new(number, content, live)
        # An optimizer may refer to the live tensor.
        if content[0] == "tensor" and self._can_fill(live, value):
            live.detach().copy_(value.detach())
            return live.requires_grad_(value.requires_grad)
        return value

    def _stateful(
        self, number: int, name: str, attributes: list[Any] | None, state: Any, live: Any
    ) -> Any:
        if attributes is not None:
            live = self.new(number, attributes, live)
        elif name_of(type(live)) != name or not self._claim(live, type(live)):
            raise Missing
        self._built[number] = live
        loaded = self.value(state, _state_of(live))
        if isinstance(live, torch.optim.Optimizer):
            load_optimizer(live, loaded)
        else:
            live.load_state_dict(loaded)
        return live

    def _subclass(self, cls: Any, plain: Any, attributes: list[Any], live: Any) -> Any:
        base = _extended_class(cls)
        if base is None:
            raise Missing
        content = self.value(plain, ABSENT)
        if base in (list, set):
            value = live if self._claim(live, cls) else base.__new__(cls)
            self.fill(value, content)
        else:
            value = base.__new__(cls, content)
        of_live = entries.attributes_of(live) if type(live) is cls else None
        for name, attribute in self.pairs(attributes, of_live or {}).items():
            entries.put(value, name, attribute)
        return value

    def _can_fill(self, live: Any, value: torch.Tensor) -> bool:
        return (
            self._claim(live, type(value))
            and live.is_leaf
            and not live.is_inference()
            and not live.is_sparse
            and self.graph.path_of_view(live) is None
            and (live.shape, live.dtype, live.stride(), live.is_cpu)
            == (value.shape, value.dtype, value.stride(), value.is_cpu)
        )


def _extended_class(cls: Any) -> Any:
    """Return the built-in class that holds all of a subclass's content, or None."""
    base = native_bases(cls)[0]
    return base if base in _EXTENDED and not hasattr(cls, "__del__") else None


def _state_of(value: Any) -> Any:
    """Return `state_dict()` in new containers. `load_state_dict` may empty the object's own."""

    def with_new_containers(part: Any) -> Any:
        cls = type(part)
        if cls in (dict, OrderedDict):
            return cls((key, with_new_containers(inner)) for key, inner in part.items())
        if cls in (list, tuple):
            return cls(map(with_new_containers, part))
        return copy(part) if isinstance(part, dict | list | set | deque) else part

    return with_new_containers(value.state_dict())
