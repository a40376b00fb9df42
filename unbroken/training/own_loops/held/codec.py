"""Encode and decode one change of the held state.

Beyond `state.discovery`, this knows the trained modules and further optimizers.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import nn
from torch.optim import Optimizer

from unbroken.state import names, sharded, tensors
from unbroken.state.discovery import entries, origins
from unbroken.state.discovery.comparison import Comparison
from unbroken.state.discovery.decoder import Missing, put_state
from unbroken.state.discovery.encoder import state_of
from unbroken.state.discovery.graph import ABSENT
from unbroken.state.discovery.kinds import Kind, kind_of
from unbroken.state.packing import are_plain
from unbroken.state.restore import load_optimizer
from unbroken.training.own_loops.held.graph import DATA_CLASSES, HeldGraph
from unbroken.training.own_loops.held.initial_entries import (
    InitialEntries,
    InitialEntriesDecoder,
    InitialEntriesEncoder,
)
from unbroken.training.own_loops.held.record import Change

MAX_NODES = 2048
NODES_PER_TENSOR = 64
PLAIN_ITEMS_PER_NODE = 32
"""A value with more parts is a data set or a log.

Encoding it at every step would slow the training down.
"""

_sources: WeakKeyDictionary[nn.Module, str | None] = WeakKeyDictionary()


class _TooLarge(Exception):
    pass


@dataclass(eq=False)
class Encoded:
    """A change, and what the encoder has met in it.

    Attributes:
        name: The path of the changed value.
        tensors: The numbers of its tensors.
        handles: The objects in it that a restart cannot create, other than functions.
    """

    change: Change
    name: str
    value: Any
    tensors: range = range(0)
    handles: list[Any] = field(default_factory=list)
    is_too_large: bool = False


class HeldEncoder(InitialEntriesEncoder):
    """Encodes the changes of one snapshot, each within a budget.

    Attributes:
        shards: The DTensors by the number of their local tensor.
        has_aliases: A node refers to an earlier one, so no change can be dropped without encoding
            the others again.
    """

    min_shared_array_bytes = 0
    graph: HeldGraph

    def __init__(
        self, graph: HeldGraph, initial_entries: InitialEntries, models: Mapping[str, nn.Module]
    ) -> None:
        super().__init__(graph)
        self.initial_entries = initial_entries
        self.shards: dict[int, torch.Tensor] = {}
        self.has_aliases = False
        self._models = models
        self._handles: list[Any] = []
        self._nodes_left = 0

    def encode(self, path: str, key: str | None, name: str, value: Any) -> Encoded:
        """Encode the attribute `key` of the object at `path`, or without a key that object's whole
        content.
        """
        found = Encoded(Change(path, key), name, value)
        self._handles = found.handles
        self._nodes_left = MAX_NODES
        first = len(self.tensors)
        try:
            if key is None:
                found.change.node = self._content(name, value)
            else:
                found.change.node = ["deleted"] if value is ABSENT else self.variable(name, value)
        except _TooLarge:
            found.is_too_large = True
        found.tensors = range(first, len(self.tensors))
        found.change.has_tensors = bool(found.tensors)
        return found

    def value(self, path: str, value: Any, depth: int = 0) -> Any:
        self._spend(1)
        self.has_aliases |= id(value) in self._numbers
        return super().value(path, value, depth)

    def items(self, path: str, value: Any, depth: int = 0) -> list[Any]:
        self._spend(len(value) // PLAIN_ITEMS_PER_NODE)
        return super().items(path, value, depth)

    def all_pairs(
        self, path: str, found: Mapping[Any, Any], depth: int, *, is_dict: bool
    ) -> list[Any]:
        self._spend(len(found) // PLAIN_ITEMS_PER_NODE)
        if len(found) > PLAIN_ITEMS_PER_NODE and are_plain([*found, *found.values()]):
            return list(found.items())
        return super().all_pairs(path, found, depth, is_dict=is_dict)

    def add_tensor(self, path: str, tensor: torch.Tensor) -> int:
        self._nodes_left += NODES_PER_TENSOR
        return super().add_tensor(path, tensor)

    def mutable(self, path: str, value: Any, depth: int) -> list[Any] | None:
        kind = kind_of(value)
        has_counterpart = self.graph.classes.get(path) is type(value)
        if issubclass(type(value), DATA_CLASSES):
            return None
        if kind is Kind.OPTIMIZER and has_counterpart:
            return ["optimizer", self._content(path, value)]
        if kind is Kind.MODULE and (source := self._source_of(value)) is not None:
            return [
                "copy",
                source,
                [
                    self._layer(f"{path}.{name}".rstrip("."), layer)
                    for name, layer in value.named_modules()
                ],
            ]
        node = super().mutable(path, value, depth)
        if node is not None and node[0] == "shard" and has_counterpart:
            self.shards[node[1]] = value
        elif node is not None and node[0] in ("shard", "state") and not has_counterpart:
            return None
        return node

    def unsavable(self, path: str, value: Any) -> list[Any]:
        if kind_of(value) is not Kind.CODE:
            self._handles.append(value)
        return super().unsavable(path, value)

    def _content(self, path: str, value: Any) -> Any:
        match kind_of(value):
            case Kind.SEQUENCE:
                return self.items(path, value)
            case Kind.DICT:
                return self.pairs(path, entries.read(value) or {}, is_dict=True)
            case Kind.OPTIMIZER:
                options = [
                    {key: one for key, one in group.items() if key not in ("params", "param_names")}
                    for group in value.param_groups
                ]
                try:
                    return self.value(
                        path, {"state": value.state_dict()["state"], "options": options}
                    )
                except (RuntimeError, KeyError):  # it is sharded
                    return self.unsavable(path, value)
        return state_of(value)

    def _layer(self, path: str, layer: nn.Module) -> list[Any]:
        """Describe how a layer of a copy may differ from the trained one.

        Its functions and its configuration come from there.
        """
        cls: Any = type(layer)
        attributes = {} if origins.is_library_class(cls) else self.graph.entries_of(layer) or {}
        own = {
            name: value
            for name, value in attributes.items()
            if kind_of(value) in (Kind.SCALAR, Kind.TENSOR)
        }
        return [
            self.all_pairs(path, found, 0, is_dict=False)
            for found in (layer._parameters, layer._buffers, own | {"training": layer.training})
        ]

    def _source_of(self, module: nn.Module) -> str | None:
        """Return the name of a trained module of the same class and with the same layers."""
        if module not in _sources:
            trained = trained_modules(self._models).items()
            alike = (
                name
                for name, other in trained
                if type(other) is type(module) and _layout(other) == _layout(module)
            )
            _sources[module] = (
                next(alike, None) if all(map(tensors.is_plain, module.parameters())) else None
            )
        return _sources[module]

    def _spend(self, num_nodes: int) -> None:
        self._nodes_left -= num_nodes
        if self._nodes_left < 0:
            raise _TooLarge


class HeldDecoder(InitialEntriesDecoder):
    """Applies the changes of one snapshot."""

    graph: HeldGraph

    def __init__(
        self,
        graph: HeldGraph,
        initial_entries: InitialEntries,
        stored: Mapping[int, torch.Tensor],
        device: torch.device,
        models: Mapping[str, nn.Module],
    ) -> None:
        super().__init__(graph, stored, device)
        self.initial_entries = initial_entries
        self._models = models

    def apply(self, change: Change) -> None:
        """Raises Missing or KeyError if the restarted script has no place for the change, or this
        rank lacks one of its tensors.
        """
        if change.path in self.graph.with_gradients:
            self.graph.with_gradients[change.path].grad = self.value(change.node, ABSENT)
            return
        target = self.graph.objects[change.path]
        if change.key is None:
            self._fill(target, change.node)
            return
        live = (entries.read(target) or {}).get(change.key, ABSENT)
        if change.node != ["deleted"]:
            entries.put(target, change.key, self.value(change.node, live))
        elif live is not ABSENT:
            entries.drop(target, change.key)

    def is_applied(self, change: Change) -> bool:
        """Encode the change's place again, and return True if it has the saved value."""
        if change.path in self.graph.with_gradients:
            value = self.graph.with_gradients[change.path].grad
        else:
            value = self.graph.objects[change.path]
            if change.key is not None:
                value = (entries.read(value) or {}).get(change.key, ABSENT)
        encoder = HeldEncoder(self.graph, self.initial_entries, self._models)
        found = encoder.encode(change.path, change.key, change.name, value)
        # Alone, a value spells out the parts that it shares with earlier ones.
        if found.is_too_large:
            return True
        comparison, now = Comparison(self.tensors, encoder.tensors), found.change.node
        if change.key is None and kind_of(value) is Kind.DICT:
            return comparison.has_equal_pairs(change.node, now)
        if change.key is None and kind_of(value) is Kind.SEQUENCE:
            return comparison.has_equal_items(change.node, now, is_set=isinstance(value, set))
        return comparison.is_equal(change.node, now)

    def new(self, number: int, content: list[Any], live: Any) -> Any:
        match content:
            case ["optimizer", state] if isinstance(live, Optimizer):
                self._fill(live, state)
                return live
            case ["copy", source, layers]:
                module = self._built[number] = copy.deepcopy(trained_modules(self._models)[source])
                for layer, parts in zip(module.modules(), layers, strict=False):
                    registries: list[Any] = [layer._parameters, layer._buffers, vars(layer)]
                    for registry, pairs in zip(registries, parts, strict=True):
                        registry.update(self.pairs(pairs, {}))
                return module
            case ["tensor", index, is_cpu, strides, False, False]:
                saved = self.tensors[index]
                # It needs no second copy.
                if saved.is_cpu == is_cpu and list(saved.stride()) == strides:
                    return saved
            case ["shard", index] if (
                torch.is_tensor(live)
                and sharded.local(live).data_ptr() == self.tensors[index].data_ptr()
            ):
                return live
        return super().new(number, content, live)

    def _fill(self, target: Any, node: Any) -> None:
        match kind_of(target):
            case Kind.SEQUENCE:
                self.fill(target, self.items(node, target))
            case Kind.DICT:
                self.assign(target, self.pairs(node, entries.read(target) or {}))
            case Kind.OPTIMIZER:
                restore_optimizer(target, self.value(node, ABSENT))
            case Kind.GENERATOR | Kind.BUFFER:
                put_state(target, node)
            case _:
                raise Missing


def trained_modules(models: Mapping[str, nn.Module]) -> dict[str, nn.Module]:
    """Return the modules that a copy can be made from, by their stored names."""
    return {
        f"{key}:{name}": module
        for key, model in models.items()
        for name, module in names.modules(model)
    }


def restore_optimizer(optimizer: Optimizer, saved: Mapping[str, Any]) -> None:
    groups = optimizer.state_dict()["param_groups"]
    if len(groups) != len(saved["options"]):
        raise Missing
    groups = [group | options for group, options in zip(groups, saved["options"], strict=True)]
    load_optimizer(
        optimizer, optimizer.state_dict() | {"state": saved["state"], "param_groups": groups}
    )


def _layout(module: nn.Module) -> list[Any]:
    return [
        repr(module),
        *((name, type(p), p.shape, p.dtype, p.device) for name, p in module.named_parameters()),
    ]
