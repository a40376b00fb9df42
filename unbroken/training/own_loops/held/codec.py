"""Encode one changed value as plain data and tensors, and apply it to a restarted script.

The encoded form of a value is a *node*: a scalar, or a list that begins with a tag.
`unbroken.state.discovery` defines most tags. This module adds these, which are stored:

    ["deleted"]                  training has deleted the attribute
    ["optimizer", state]         an optimizer that has replaced one of the same class
    ["dataset", class, pairs]    a data set that training has built, by its attributes
    ["copy", source, layers]     a module like the trained module `source`, as after
                                 `self.teacher = copy.deepcopy(model)` during training
    ["closure", parts, *place]   a function with its cells, defaults and keyword defaults
    ["first function", path]     the set-up's function, even if a hook has since replaced it
    ["cell", pairs]              a variable of such a function
    ["bound", parts]             a `functools.partial` with its function, arguments and keywords

The script's *set-up* is its code before the training, which a restart runs again. An object that
the set-up has built is encoded as a reference to its path, such as "trainer.ref_model".
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Mapping
from dataclasses import dataclass, field
from types import CellType, FunctionType
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import Dataset, IterableDataset

from unbroken.state import names, packing, sharded, tensors
from unbroken.state.discovery import entries, functions, origins
from unbroken.state.discovery.comparison import Comparison
from unbroken.state.discovery.decoder import Missing, class_named, put_state
from unbroken.state.discovery.encoder import state_of
from unbroken.state.discovery.graph import ABSENT
from unbroken.state.discovery.kinds import Kind, kind_of, name_of, native_bases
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
"""A changed value with more nodes is large, such as a data set or a log."""

NODES_PER_TENSOR = 64
"""Each tensor adds this much to that limit, so that the size of a module does not matter."""

PLAIN_ITEMS_PER_NODE = 32
"""This many scalars in a container cost as much as one node."""

_source_cache: WeakKeyDictionary[nn.Module, str | None] = WeakKeyDictionary()
"""The results of `HeldEncoder._source_of`."""


@dataclass(eq=False)
class EncodedChange:
    """A change in its stored form, and what the encoder has met in the value.

    Attributes:
        name: The path of the changed value.
        value: The value itself.
        tensor_numbers: The indices of the value's tensors in `HeldEncoder.tensors`.
        unsavable: The objects in the value that a restart cannot create, such as a thread, a file
            or an iterator. Functions are not listed.
        is_large: See `MAX_NODES`.
    """

    change: Change
    name: str
    value: Any
    tensor_numbers: range = range(0)
    unsavable: list[Any] = field(default_factory=list)
    is_large: bool = False


class HeldEncoder(InitialEntriesEncoder):
    """Encodes the changes of one snapshot. Call `encode` for each change.

    Attributes:
        shards: The DTensors in the changes, by the number of their local tensor.
        has_aliases: An object has appeared twice, so a node refers to an earlier node. No change
            can be dropped then without encoding the others again.
    """

    min_shared_array_bytes = 0  # even a small array is stored as a tensor
    graph: HeldGraph

    def __init__(
        self, graph: HeldGraph, initial_entries: InitialEntries, models: Mapping[str, nn.Module]
    ) -> None:
        super().__init__(graph)
        self.initial_entries = initial_entries
        self.shards: dict[int, torch.Tensor] = {}
        self.has_aliases = False
        self._models = models
        self._is_trial = False
        # These belong to the change that is being encoded.
        self._is_in_dataset = False
        self._unsavable: list[Any] = []
        self._nodes_left = 0

    def encode(self, path: str, key: str | None, name: str, value: Any) -> EncodedChange:
        """Encode one change.

        Args:
            path: The path of the object that has changed.
            key: The changed attribute, or None to encode the object's whole content.
            name: The path of the changed value.
            value: The attribute's value, or `ABSENT` if it is deleted. Without a key, the object.
        """
        encoded = EncodedChange(Change(path, key), name, value)
        self._unsavable = encoded.unsavable
        self._nodes_left = MAX_NODES
        first_number = len(self.tensors)
        if key is None:
            encoded.change.node = self._content(name, value)
        else:
            encoded.change.node = ["deleted"] if value is ABSENT else self.variable(name, value)
        encoded.is_large = self._nodes_left < 0
        encoded.tensor_numbers = range(first_number, len(self.tensors))
        encoded.change.has_tensors = bool(encoded.tensor_numbers)
        return encoded

    # -- overrides that count the nodes ------------------------------------------------------------

    def value(self, path: str, value: Any, depth: int = 0) -> Any:
        self._nodes_left -= 1
        self.has_aliases |= id(value) in self._numbers
        if first_path := self.initial_entries.function_paths.get(id(value)):
            return ["first function", first_path]
        return super().value(path, value, depth)

    def items(self, path: str, value: Any, depth: int = 0) -> list[Any]:
        self._nodes_left -= len(value) // PLAIN_ITEMS_PER_NODE
        return super().items(path, value, depth)

    def all_pairs(
        self, path: str, found: Mapping[Any, Any], depth: int, *, is_dict: bool
    ) -> list[Any]:
        self._nodes_left -= len(found) // PLAIN_ITEMS_PER_NODE
        # Scalars stand for themselves, so a long dict of them needs no call for each entry.
        if len(found) > PLAIN_ITEMS_PER_NODE and are_plain([*found, *found.values()]):
            return list(found.items())
        return super().all_pairs(path, found, depth, is_dict=is_dict)

    def add_tensor(self, path: str, tensor: torch.Tensor) -> int:
        if not self._is_in_dataset:  # it may have a tensor for each of a million samples
            self._nodes_left += NODES_PER_TENSOR
        return super().add_tensor(path, tensor)

    # -- objects -----------------------------------------------------------------------------------

    def mutable(self, path: str, value: Any, depth: int) -> list[Any] | None:
        """Encode an object that training has created. Returns None if a restart cannot make it."""
        kind = kind_of(value)
        # Whether the set-up builds an object of the same class at this path.
        has_counterpart = self.graph.classes.get(path) is type(value)
        if issubclass(type(value), DATA_CLASSES):
            return self._dataset(path, value, depth)
        if kind is Kind.OPTIMIZER and has_counterpart:
            return ["optimizer", self._content(path, value)]
        if kind is Kind.MODULE and (source := self._source_of(value)) is not None:
            layers = [
                self._layer(f"{path}.{name}".rstrip("."), layer)  # the module's own name is ""
                for name, layer in value.named_modules()
            ]
            return ["copy", source, layers]
        if type(value) is CellType:
            return ["cell", self.all_pairs(path, entries.read(value) or {}, depth, is_dict=False)]
        node = super().mutable(path, value, depth)
        if node is None:
            return self._function(path, value, depth) if kind is Kind.CODE else None
        tag = node[0]
        # A DTensor ("shard") and a `state_dict()` ("state") can only be loaded into a counterpart.
        if tag in ("shard", "state") and not has_counterpart:
            return None
        if tag == "shard":
            _, number = node
            self.shards[number] = value
        return node

    def unsavable(self, path: str, value: Any) -> list[Any]:
        """Encode an object that a restart cannot create, and list it in the `EncodedChange`."""
        if kind_of(value) is not Kind.CODE:
            self._unsavable.append(value)
        return super().unsavable(path, value)

    def _function(self, path: str, value: Any, depth: int) -> list[Any] | None:
        """Encode a closure or a partial function, if all that it holds can be saved.

        An object that is saved in another way would come back as a copy, so it does not count.
        """
        place: list[Any] | None
        if type(value) is functools.partial and not vars(value):
            tag, place, parts = "bound", [], [value.func, value.args, value.keywords]
        elif type(value) is FunctionType and origins.is_from_project(value):
            parts = [value.__closure__ or (), value.__defaults__, value.__kwdefaults__]
            tag, place = "closure", functions.place_of_code(value)
        else:
            return None
        if place is None:
            return None
        if not self._is_trial:
            trial = HeldEncoder(self.graph, self.initial_entries, self._models)
            trial._is_trial = True
            trial._numbers[id(value)] = -1
            trial.value(path, parts, depth)
            del trial._numbers[id(value)]
            if -1 in trial._numbers.values() or self.graph.ignored_ids & trial._numbers.keys():
                return None
        return [tag, self.value(path, parts, depth), *place]

    def _dataset(self, path: str, value: Any, depth: int) -> list[Any] | None:
        """Encode one of `Roots.datasets`, or a data set inside one. Returns None for other data."""
        cls = type(value)
        is_map_style = issubclass(cls, Dataset) and not issubclass(cls, IterableDataset)
        if not is_map_style or native_bases(cls) != [object]:
            return None
        is_nested = self._is_in_dataset
        if not is_nested and not any(one is value for one in self.graph.savable_datasets()):
            return None
        self._is_in_dataset = True
        try:
            attributes = entries.attributes_of(value) or {}
            return ["dataset", name_of(cls), self.all_pairs(path, attributes, depth, is_dict=False)]
        finally:
            self._is_in_dataset = is_nested

    def _content(self, path: str, value: Any) -> Any:
        """Encode what a container, an optimizer, a random generator or a byte buffer holds."""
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
                    state = value.state_dict()["state"]
                    return self.value(path, {"state": state, "options": options})
                except (RuntimeError, KeyError):  # a sharded optimizer has no state dict to give
                    return self.unsavable(path, value)
        return state_of(value)

    def _layer(self, path: str, layer: nn.Module) -> list[Any]:
        """Encode the parameters, the buffers and the plain attributes of one layer of a copy.

        A restart takes the rest, such as functions and a configuration, from the trained layer.
        """
        cls: Any = type(layer)
        attributes = {} if origins.is_library_class(cls) else self.graph.entries_of(layer) or {}
        plain = {
            name: value
            for name, value in attributes.items()
            if kind_of(value) in (Kind.SCALAR, Kind.TENSOR)
        }
        tables = (layer._parameters, layer._buffers, plain | {"training": layer.training})
        return [self.all_pairs(path, table, 0, is_dict=False) for table in tables]

    def _source_of(self, module: nn.Module) -> str | None:
        """Return the name of a trained module of the same class and with the same layers.

        Returns None if there is none, or if `module` has a parameter such as a DTensor. A new
        layer of the model itself has none either, because a restart lacks it.
        """
        if module not in _source_cache:
            layers = trained_modules(self._models)
            alike = (
                name
                for name, trained in layers.items()
                if type(trained) is type(module) and _layout(trained) == _layout(module)
            )
            is_plain = all(map(tensors.is_plain, module.parameters()))
            is_layer = any(one is module for one in layers.values())
            _source_cache[module] = next(alike, None) if is_plain and not is_layer else None
        return _source_cache[module]


class HeldDecoder(InitialEntriesDecoder):
    """Applies the changes of one snapshot. Call `apply` for each change, in the stored order.

    Args:
        stored: The snapshot's tensors, by the numbers that the nodes use.
        device: Where a new tensor goes, unless it was on the CPU.
    """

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
        """Make one change to the restarted script's objects.

        Raises:
            Missing, KeyError: The script has no place for the change, or this rank lacks one of the
                change's tensors.
        """
        if change.path in self.graph.with_gradients:
            self.graph.with_gradients[change.path].grad = self.value(change.node, ABSENT)
            return
        target = self.graph.objects[change.path]
        if change.key is None:
            self._put_content(target, change.node)
            return
        live = (entries.read(target) or {}).get(change.key, ABSENT)
        if change.node == ["deleted"]:
            if live is not ABSENT:
                entries.drop(target, change.key)
            return
        try:
            entries.put(target, change.key, self.value(change.node, live))
        except Missing:
            if id(live) not in self.initial_entries.function_paths:  # else `is_applied` is False
                raise

    def is_applied(self, change: Change) -> bool:
        """Return True if the script now has the saved value. Call after applying all changes.

        The script's value is encoded again, and the two nodes are compared.
        """
        if change.path in self.graph.with_gradients:
            value = self.graph.with_gradients[change.path].grad
        else:
            value = self.graph.objects[change.path]
            if change.key is not None:
                value = (entries.read(value) or {}).get(change.key, ABSENT)
        if id(value) in self.initial_entries.function_paths:
            # Training had replaced the function, and neither the restore nor repeated code has.
            match change.node:
                case ["new", *_] | ["keep", _, False]:
                    return False
        encoder = HeldEncoder(self.graph, self.initial_entries, self._models)
        encoded = encoder.encode(change.path, change.key, change.name, value)
        comparison = Comparison(self.tensors, encoder.tensors)
        saved, now = change.node, encoded.change.node
        if change.key is None and kind_of(value) is Kind.DICT:
            return comparison.has_equal_pairs(saved, now)
        if change.key is None and kind_of(value) is Kind.SEQUENCE:
            return comparison.has_equal_items(saved, now, is_set=isinstance(value, set))
        return comparison.is_equal(saved, now)

    def value(self, node: Any, live: Any) -> Any:
        match node:
            case ["first function", path]:
                return self.initial_entries.functions[path]
        return super().value(node, live)

    def new(self, number: int, content: list[Any], live: Any) -> Any:
        """Build an object that training had created.

        `live` is what the restarted script has in the object's place, or `ABSENT`.
        """
        match content:
            case ["optimizer", state] if isinstance(live, Optimizer):
                self._put_content(live, state)
                return live
            case ["dataset", name, attributes]:
                return self._dataset(number, class_named(name, live), attributes, live)
            case ["cell", pairs]:
                cell = self._built[number] = CellType()
                entries.assign(cell, {}, self.pairs(pairs, {}))
                return cell
            case ["bound", parts]:
                function, args, keywords = self.value(parts, ABSENT)
                return functools.partial(function, *args, **keywords)
            case ["closure", parts, module_name, outer, index, mentioned]:
                cells, *defaults = self.value(parts, ABSENT)
                function = functions.function_at(module_name, outer, index, mentioned, cells)
                if function is None or not origins.is_from_project(function):
                    raise Missing
                function.__defaults__, function.__kwdefaults__ = defaults
                return function
            case ["copy", source, layers]:
                module = self._built[number] = copy.deepcopy(trained_modules(self._models)[source])
                for layer, stored_tables in zip(module.modules(), layers, strict=False):
                    tables: list[Any] = [layer._parameters, layer._buffers, vars(layer)]
                    for table, pairs in zip(tables, stored_tables, strict=True):
                        table.update(self.pairs(pairs, {}))
                return module
            case ["tensor", index, is_cpu, strides, False, False]:  # no parameter, no gradient
                loaded = self.tensors[index]
                # The loaded tensor will do as it is, which saves the memory of a second copy.
                if loaded.is_cpu == is_cpu and list(loaded.stride()) == strides:
                    return loaded
            case ["shard", index] if (
                torch.is_tensor(live)
                and sharded.local(live).data_ptr() == self.tensors[index].data_ptr()
            ):
                return live  # the stored values were loaded straight into this DTensor
        return super().new(number, content, live)

    def _dataset(self, number: int, cls: type, attributes: list[Any], live: Any) -> Any:
        """Build a data set. After a second restore, the loader that has it must see the values."""
        # The script may still use its first data set under another name.
        is_reused = id(live) not in self.graph.ignored_ids and self._claim(live, cls)
        dataset = self._built[number] = live if is_reused else object.__new__(cls)
        present = entries.attributes_of(dataset) or {}
        for name, value in self.pairs(attributes, present).items():
            # The loader would take even an equal replacement for a change by the script.
            if name not in present or not _has_same_content(present[name], value):
                entries.put(dataset, name, value)
        return dataset

    def _put_content(self, target: Any, node: Any) -> None:
        """Invert `HeldEncoder._content`. Raises Missing if `target` is another kind of object."""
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
    """Return the models and their submodules, by the names that a "copy" node stores."""
    return {
        f"{key}:{name}": module
        for key, model in models.items()
        for name, module in names.modules(model)
    }


def restore_optimizer(optimizer: Optimizer, saved: Mapping[str, Any]) -> None:
    """Load `saved["state"]`, and each group's `saved["options"]`, such as the learning rate.

    Raises:
        Missing: The optimizer has another number of parameter groups.
    """
    groups = optimizer.state_dict()["param_groups"]
    if len(groups) != len(saved["options"]):
        raise Missing
    groups = [group | options for group, options in zip(groups, saved["options"], strict=True)]
    load_optimizer(
        optimizer, optimizer.state_dict() | {"state": saved["state"], "param_groups": groups}
    )


def _has_same_content(one: Any, other: Any) -> bool:
    if one is other:
        return True
    packed = packing.encode(one)
    return packed is not None and packed == packing.encode(other)


def _layout(module: nn.Module) -> list[Any]:
    """Describe a module without its values. A module and its deep copy get equal results."""
    return [
        repr(module),
        *((name, type(p), p.shape, p.dtype, p.device) for name, p in module.named_parameters()),
    ]
