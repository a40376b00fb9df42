"""Find the values that a trainer can reach. Only `__dict__` and containers are read, so no property runs and no collective starts."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass, field
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset, Sampler

from unbroken.snapshot.capture.copying import LARGE_BYTES
from unbroken.state import names, sharded, tensors, wrappers, zero3
from unbroken.state.discovery.origins import is_library_class, library_attributes
from unbroken.state.optimizer_state import members
from unbroken.state.training_state import Parts
from unbroken.training.own_loops.deepspeed_engines import layers_of
from unbroken.training.own_loops.held.trained import TrainedModules, is_library_module
from unbroken.training.own_loops.held.values import DICTS, MAX_TENSORS, SEQUENCES, NotData, Splitter, TooLong

MAX_DEPTH = 8
"""Of objects and containers below a root. Submodules do not count."""

MAX_OBJECTS = 10_000

TRAINER = "trainer"
"""The name of a root."""

_OPEN_CLASSES = (SimpleNamespace, LRScheduler)
_DATA_CLASSES = (Dataset, DataLoader, Sampler, type)
_SCALARS = frozenset({bool, int, float, str, type(None)})
_OF_MODULE = frozenset(vars(nn.Module()))


class Roots(NamedTuple):
    """Where a walk begins, besides the trained models.

    Attributes:
        objects: The trainer, its callbacks and the like, by a name that is the same at each start.
        ignored_names: Attributes of those objects that the integration saves itself.
        ignored_ids: Objects that are saved in another way, such as the generators of the training loader.
    """

    objects: Mapping[str, Any]
    ignored_names: Set[str] = frozenset()
    ignored_ids: Set[int] = frozenset()


@dataclass(slots=True)
class Slot:
    """One attribute, parameter or item.

    Attributes:
        parent: The name of the object or container that has it, under `key`.
        owner: The name of the nearest object above it.
        skeleton: See `values`. Unset if the tensors can only be filled in place.
        is_shard: Its tensors are this rank's parts of larger ones, and do not say which.
    """

    parent: str
    key: Any
    owner: str
    value: Any
    tensors: list[torch.Tensor]
    skeleton: Any = ...
    is_shard: bool = False

    @property
    def is_fixed(self) -> bool:
        return self.skeleton is ...


@dataclass
class Found:
    """The result of a walk. All keys are names such as "trainer.ref_model.lm_head.weight".

    Attributes:
        holders: The dict or list behind each parent.
        modules: The outermost modules that are not trained, with their parent and key.
        opaque: The attributes that hold a file, a client or the like, with their owner.
        layers: The submodules of the trained models.
        with_caches: The modules that have non-persistent buffers, which their other attributes may describe.
    """

    slots: dict[str, Slot] = field(default_factory=dict)
    holders: dict[str, Any] = field(default_factory=dict)
    modules: dict[str, tuple[str, Any, nn.Module]] = field(default_factory=dict)
    opaque: dict[str, str] = field(default_factory=dict)
    layers: set[str] = field(default_factory=set)
    with_caches: set[str] = field(default_factory=set)


def walk(
    parts: Parts,
    roots: Roots,
    optimized: Mapping[str, torch.Tensor],
    skipped: Set[str] = frozenset(),
    trained: TrainedModules | None = None,
) -> Found:
    """Return what is reachable and not part of `parts`. `optimized` are the parameters that are in an optimizer but in no model."""
    walker = _Walker(parts, roots, skipped, trained or TrainedModules(parts.models))
    for name, parameter in optimized.items():
        walker.add_optimized(name, parameter)
    walker.visit_trained()
    for name, root in roots.objects.items():
        walker.enter(root, name, 0, is_root=True)
    walker.visit_optimized()
    return walker.found


def named_by_class(objects: Iterable[Any]) -> dict[str, Any]:
    """Name objects so that adding one of another class renames none."""
    found: dict[str, Any] = {}
    for one in objects:
        kind = type(one).__name__
        candidates = itertools.chain([kind], (f"{kind} {number}" for number in itertools.count(2)))
        found[next(name for name in candidates if name not in found)] = one
    return found


class _Place(NamedTuple):
    name: str
    parent: str
    key: Any
    owner: str


class _Walker:
    def __init__(self, parts: Parts, roots: Roots, skipped: Set[str], trained: TrainedModules) -> None:
        self.found, self._skipped = Found(), skipped
        self._parts, self._ignored_names = parts, roots.ignored_names
        self._trained, self._trained_tensors = trained, trained.tensors()
        self._optimizers = {id(member) for optimizer in parts.optimizers.values() for member in members(optimizer).values()}
        self._trained_ids = set(map(id, self._trained_tensors))
        self._seen = {*trained.ids, *self._trained_ids, *roots.ignored_ids, id(torch.default_generator)}
        for scheduler in parts.schedulers.values():
            self._seen |= {id(scheduler), id(vars(scheduler).get("scheduler", scheduler))}  # Accelerate wraps it
        self._fsdp_shards: dict[tuple[int, str], torch.Tensor] = {}
        self._other_optimizers: dict[str, Optimizer] = {}
        self._num_objects = 0

    @functools.cached_property
    def _trained_memory(self) -> set[int]:
        """The storages of the trained tensors. A view of one, as in a `state_dict()`, is no state of its own."""
        return {local.untyped_storage().data_ptr() for local in map(sharded.local, self._trained_tensors) if _is_dense(local)} - {0}

    def visit_trained(self) -> None:
        """Visit the plain attributes of the trained modules."""
        outermost = {id(names.unwrap(model)) for model in self._parts.models.values()}
        visited = set()
        for name, module in self._trained.of_script.items():
            is_metric = "_defaults" in vars(module)  # Lightning's integration saves those
            if is_metric or id(module) in visited:
                continue
            visited.add(id(module))
            if id(module) not in outermost:
                self.found.layers.add(name)
            self._attributes(module, name, 0)

    def visit_optimized(self) -> None:
        """Visit the parameters that only a further optimizer refers to."""
        for name, optimizer in self._other_optimizers.items():
            for number, parameter in enumerate(p for group in optimizer.param_groups for p in group["params"]):
                self.add_optimized(f"{name} parameter {number}", parameter)

    def add_optimized(self, name: str, parameter: torch.Tensor) -> None:
        """Add a parameter and its gradient. The Trainer clears only the model's gradients, so others add up from step to step."""
        if id(parameter) in self._trained_ids:
            return
        self._add_fixed(_Place(name, "", None, ""), parameter)
        self.found.holders[f"{name} gradient"] = parameter
        if parameter.grad is None or self._is_free(parameter.grad):
            self._visit(_Place(f"{name}.grad", f"{name} gradient", "grad", ""), parameter.grad, 0)

    def _add_fixed(self, place: _Place, tensor: torch.Tensor) -> None:
        """Add a tensor that can only be filled in place."""
        if id(tensor) in self._seen:
            return
        self._seen.add(id(tensor))
        local = sharded.local(zero3.shard_of(tensor))
        leaves = list(wrappers.leaves(local).values())
        if all(map(_is_dense, leaves)) and not any(leaf.untyped_storage().data_ptr() in self._trained_memory for leaf in leaves):
            self.found.slots[place.name] = Slot(place.parent, place.key, place.owner, tensor, leaves, is_shard=local is not tensor)

    def enter(self, value: Any, name: str, depth: int, *, is_root: bool = False) -> bool:
        """Visit what an object holds. Returns False for an object whose inside is none of the script's business."""
        kind: Any = type(value)
        if value is None or id(value) in self._seen or issubclass(kind, _DATA_CLASSES) or kind is FunctionType:
            return True
        if depth > MAX_DEPTH or self._num_objects > MAX_OBJECTS:
            return False
        self._seen.add(id(value))
        self._num_objects += 1
        if issubclass(kind, nn.Module):
            self._module(value, name, depth, is_flat=False)
        elif issubclass(kind, Optimizer):
            self._optimizer(value, name)
        elif kind is MethodType:
            self._seen.discard(id(value))  # a temporary, whose id may be used again
            return self.enter(value.__self__, f"{name}.__self__", depth + 1)
        elif kind is functools.partial:
            for key, child in (("func", value.func), *enumerate(value.args), *value.keywords.items()):
                self.enter(child, f"{name}.{key}", depth + 1)
        elif kind.__dictoffset__ and (is_root or issubclass(kind, _OPEN_CLASSES) or not is_library_class(kind)):
            self._attributes(value, name, depth)
        else:
            return False
        return True

    def _attributes(self, owner: Any, name: str, depth: int) -> None:
        kind: Any = type(owner)
        held = self.found.holders[name] = object.__getattribute__(owner, "__dict__")
        theirs = frozenset[str]() if issubclass(kind, _OPEN_CLASSES) else library_attributes(kind)
        is_module = issubclass(kind, nn.Module)
        if is_module and owner._non_persistent_buffers_set:
            self.found.with_caches.add(name)
        for key, value in list(held.items()):
            if (is_module and key in _OF_MODULE) or (not depth and key in self._ignored_names):
                continue
            if key not in theirs or issubclass(type(value), nn.Module):
                try:
                    self._visit(_Place(f"{name}.{key}", name, key, name), value, depth)
                except (AttributeError, RuntimeError, TypeError, ValueError):  # such as a proxy, or a tensor without memory
                    self.found.opaque[f"{name}.{key}"] = name

    def _visit(self, place: _Place, value: Any, depth: int) -> None:
        name, parent, key, owner = place
        kind: Any = type(value)
        if kind in _SCALARS and (kind is not int or value.bit_length() < 64):
            self.found.slots[name] = Slot(parent, key, owner, value, [], value)
            return
        if id(value) in self._seen or name in self._skipped:
            return
        if issubclass(kind, torch.Tensor):
            if not value.is_leaf:  # an activation
                return
            if not self._is_free(value):
                self._add_fixed(place, value)
                return
        splitter = Splitter(self._is_free)
        try:
            skeleton = splitter.split(value)
        except TooLong:
            return
        except NotData:
            self._descend(place, value, depth)
            return
        self._seen.update(map(id, splitter.tensors))
        self.found.slots[name] = Slot(parent, key, owner, value, splitter.tensors, skeleton)

    def _descend(self, place: _Place, value: Any, depth: int) -> None:
        name, parent, key, owner = place
        if type(value) not in (*DICTS, *SEQUENCES):
            if issubclass(type(value), nn.Module):
                self.found.modules[name] = parent, key, value
            if not self.enter(value, name, depth + 1):
                self.found.opaque[name] = owner
            return
        if depth > MAX_DEPTH or len(value) > MAX_TENSORS or self._num_objects > MAX_OBJECTS:
            return
        self._seen.add(id(value))
        self._num_objects += 1
        self.found.holders[name] = value
        children = list(value.items() if isinstance(value, dict) else enumerate(value))
        for position, (inner, child) in enumerate(children):
            label = repr(inner) if type(inner) in _SCALARS else f"#{position}"
            self._visit(_Place(f"{name}[{label}]", name, inner, owner), child, depth + 1)

    def _module(self, module: Any, name: str, depth: int, *, is_flat: bool) -> None:
        self._seen.add(id(module))
        self.found.holders[name] = vars(module)
        # FSDP may have left gathered parameters in the modules. Resharding on some ranks only would make the next forward pass hang.
        if hasattr(type(module), "_get_fsdp_state"):
            for shard in (shard for group in sharded.param_groups(module) for shard in group.fsdp_params):
                self._fsdp_shards[id(shard._module_info.module), shard._module_info.param_name] = shard.sharded_param
        flat = getattr(vars(module).get("_handle"), "flat_param", None)
        if flat is not None:
            local = getattr(flat, "_local_shard", flat)
            self.found.slots[f"{name} shard"] = Slot(name, None, name, local, [local.detach()], is_shard=True)
            is_flat = True
        if not is_flat:
            for key, parameter in list(module._parameters.items()):
                if parameter is not None:
                    self._add_fixed(_Place(f"{name}.{key}", name, key, name), self._fsdp_shards.get((id(module), key), parameter))
        if module._buffers:
            self.found.holders[f"{name} buffers"] = module._buffers
            for key, buffer in list(module._buffers.items()):
                self._visit(_Place(f"{name}.{key}", f"{name} buffers", key, name), buffer, depth)
        if not (is_flat or is_library_module(module)):
            self._attributes(module, name, depth)
        for key, child in list(module._modules.items()):
            if child is not None and id(child) not in self._seen:
                self._module(child, f"{name}.{key}", depth, is_flat=is_flat)

    def _optimizer(self, optimizer: Optimizer, name: str) -> None:
        layers = list(members(optimizer).values())
        if any(id(layer) in self._optimizers for layer in (*layers, *layers_of(optimizer, "optimizer"))):  # DeepSpeed's are no members
            return
        self._optimizers.update(map(id, layers))
        self._other_optimizers[name] = self.found.holders[name] = optimizer
        splitter = Splitter(_is_dense)
        try:
            state = {"state": optimizer.state_dict()["state"], "options": [_options(group) for group in optimizer.param_groups]}
            self.found.slots[name] = Slot(name, None, name, optimizer, splitter.tensors, splitter.split(state))
        except (NotData, TooLong, RuntimeError, KeyError):  # it is sharded: watch it, so that it can be named
            local = [sharded.local(value) for state in optimizer.state.values() for value in state.values() if torch.is_tensor(value)]
            self.found.slots[name] = Slot("?", None, name, optimizer, list(filter(_is_dense, local)))

    def _is_free(self, tensor: torch.Tensor) -> bool:
        """Return True for a tensor that a restore may replace with another."""
        if type(tensor) is not torch.Tensor or id(tensor) in self._seen or not _is_dense(tensor):
            return False
        if tensor.requires_grad and (tensor.is_leaf or tensor.nbytes >= LARGE_BYTES):
            return False
        return tensor.untyped_storage().data_ptr() not in self._trained_memory


def _options(group: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in group.items() if key not in ("params", "param_names")}


def _is_dense(tensor: torch.Tensor) -> bool:
    """Return True if the values can be read. FSDP frees the memory of live tensors."""
    return tensors.refusal(tensor) is None and not tensor.is_nested and (not tensor.numel() or tensor.untyped_storage().nbytes() > 0)
