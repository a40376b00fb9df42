"""The objects that a trainer, its callbacks and its models can reach, apart from those that `Parts`
saves.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain
from types import CellType, CodeType, FrameType, FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset, Sampler

from unbroken.data.loader_graph import ids_below
from unbroken.state import names, sharded, wrappers, zero3
from unbroken.state.discovery import entries, origins
from unbroken.state.discovery.encoder import is_dense
from unbroken.state.discovery.graph import ABSENT, MAX_ITEMS, MAX_TENSORS, Holder, ObjectGraph
from unbroken.state.discovery.kinds import DICTS, SEQUENCES, Kind, kind_of, tensor_of
from unbroken.state.optimizer_state import members
from unbroken.state.packing import SCALARS
from unbroken.state.training_state import Parts
from unbroken.training.own_loops.deepspeed_engines import layers_of
from unbroken.training.own_loops.held.counters import plain_counting_objects
from unbroken.training.own_loops.held.roots import Roots, frame_of, top_level_variables

MAX_DEPTH = 32
"""Of the recursion. Deeper objects are visited afterwards."""

MAX_BORROWED_BYTES = 1 << 30
"""A larger variable whose memory is not torch's own is data, perhaps a mapped file.

Hashing it would read all of it.
"""

DATA_CLASSES = (Dataset, DataLoader, Sampler)
CONTAINERS = (Kind.DICT, Kind.SEQUENCE, Kind.TUPLE)

_OF_MODULE = frozenset(vars(nn.Module()))


@dataclass(eq=False)
class Owner:
    """An object with the containers and closures in its attributes.

    Their plain values describe each other, so they share one fate.

    Attributes:
        is_in_model: It is a trained module, or is held by one.
        is_layer: It is a submodule of a trained model.
        is_variable: It was reached through a variable, not through the attributes of a root.
        is_container: It is a container in such a variable.
        has_tensors: It held a tensor when training began, at any depth.
        has_caches: It has non-persistent buffers, which its other attributes may describe.
    """

    path: str
    parent: Owner | None = None
    is_in_model: bool = False
    is_layer: bool = False
    is_variable: bool = False
    is_container: bool = False
    has_tensors: bool = False
    has_caches: bool = False


class HeldGraph(ObjectGraph):
    """Walks the attributes of the roots depth first.

    Then it follows their methods to the globals and closures that those mention.

    Args:
        optimized: The parameters that are in an optimizer but in no model.

    Attributes:
        owners: By the path of each object.
        tensors: The tensors and arrays, which may be written in place.
        optimizers: Those that are not in `parts`.
        with_gradients: The parameters outside the models. The Trainer clears only the model's
            gradients, so theirs add up.
        registries: The paths of the dicts in which untrained modules keep their parameters, buffers
            and submodules.
        classes: The class that each path had.
    """

    def __init__(self, parts: Parts, roots: Roots, optimized: Mapping[str, torch.Tensor]) -> None:
        super().__init__()
        self.owners = {"": Owner("")}
        self.tensors: dict[str, Any] = {}
        self.optimizers: dict[str, Optimizer] = {}
        self.with_gradients: dict[str, torch.Tensor] = {}
        self.registries: set[str] = set()
        self.classes: dict[str, type] = {}
        self.ignored_ids = set(roots.ignored_ids)
        self.loop = roots.loop
        self._discarded = roots.discarded
        self._libraries = origins.LIBRARIES | roots.libraries
        self._variables: dict[str, Any] = {}
        self._flat_shards: set[str] = set()
        self._ignored_names = {
            id(root): roots.shared.get(name, roots.ignored_names)
            for name, root in roots.objects.items()
        }
        self._only_names: dict[int, set[str]] = {}
        self._counting_ids: set[int] = set()
        self._depth = 0
        self._code: deque[Any] = deque()
        self._is_following_code = False
        self._fsdp_shards: dict[tuple[int, str], torch.Tensor] = {}

        self._register_parts(parts)
        for name, parameter in optimized.items():
            self._add_optimized(name, parameter)
        self._visit_trained(parts.models)
        for name, root in roots.objects.items():
            self.add(name, root)
        self.walk()
        if roots.follows_code:
            self.ignored_ids.update(_ids_in([parts.extras, parts.rank_extras]))
            try:
                self._follow_code(frame_of(roots.loop))
            except Exception:  # noqa: BLE001
                # A variable may hold anything, and the job would run without us (I23).
                self.unexplored.append("the script's variables")
        for path, optimizer in self.optimizers.items():
            for number, parameter in enumerate(
                p for group in optimizer.param_groups for p in group["params"]
            ):
                self._add_optimized(f"{path} parameter {number}", parameter, path)
        self._add_counting({**roots.named(), **self.objects})
        self.walk_container_attributes()

    def leaves(self, path: str) -> list[torch.Tensor]:
        """Return the plain tensors that hold this rank's values of one of `tensors`, or none if
        they cannot be read now.
        """
        value = self.tensors[path]
        if kind_of(value) is Kind.ARRAY:
            # torch has no negative strides.
            reversed_axes = [axis for axis, stride in enumerate(value.strides) if stride < 0]
            tensor = tensor_of(np.flip(value, tuple(reversed_axes)) if reversed_axes else value)
            return [] if tensor is None else [tensor]
        found = list(wrappers.leaves(sharded.local(zero3.shard_of(value))).values())
        return found if all(map(is_dense, found)) else []

    def is_shard(self, path: str) -> bool:
        """Return True if one of `tensors` is this rank's part of a larger one."""
        value = self.tensors[path]
        return path in self._flat_shards or (
            kind_of(value) is Kind.TENSOR and sharded.local(zero3.shard_of(value)) is not value
        )

    def is_container(self, path: str) -> bool:
        return kind_of(self.objects[path]) in CONTAINERS and path not in self.registries

    def forget_discarded(self) -> None:
        """See `Roots.discarded`."""
        for path in filter(None, map(self.path_of, self._discarded())):
            if path in self.tensors and self._num_parents[path] == 1:
                self.forget(path)

    def release_assigned_variables(self) -> list[str]:
        """Return the loop's variables that have been assigned since the last call, and let go of
        their first values.
        """
        frame = frame_of(self.loop) if self._variables else None
        if frame is None:
            return []
        now = frame.f_locals
        assigned = [
            name
            for name, first in self._variables.items()
            if not entries.is_same(now.get(name, ABSENT), first)
        ]
        for name in assigned:
            del self._variables[name]
        self._unlink("", assigned)
        # Before Python 3.13 this is a copy, which would keep a step's tensors alive during the next
        # step. A debugger writes it back.
        if (
            type(now) is dict
            and frame.f_code.co_flags & inspect.CO_OPTIMIZED
            and not (sys.gettrace() or sys.getprofile())
        ):
            for name in now.keys() - self._variables.keys():
                if kind_of(now[name]) is not Kind.SCALAR:
                    del now[name]
        return [name for name in assigned if name not in ("_", "epoch")]

    # -- what the walker asks ----------------------------------------------------------------------

    def add(self, path: str, value: Any, parent: str = "", key: Any = None) -> Any:
        kind = kind_of(value)
        if kind in (Kind.SCALAR, Kind.IMMUTABLE) or id(value) in self.ignored_ids:
            return value
        if kind is Kind.TUPLE and SCALARS.issuperset(map(type, value)):
            return value
        if kind is Kind.TENSOR and not value.is_leaf:  # an activation
            return value
        return super().add(path, value, parent, key)

    def schedule(self, path: str, parent: str, key: Any) -> None:
        value = self.objects[path]
        self.classes[path] = type(value)
        self.owners[path] = self._owner_of(path, value, parent)
        if self._depth > MAX_DEPTH or _is_visited_later(value):
            super().schedule(path, parent, key)
            return
        self._depth += 1
        self.visit(path, value)
        self._depth -= 1

    def visit(self, path: str, value: Any) -> None:
        try:
            self._visit(path, value)
        except Exception:  # noqa: BLE001
            # Any object may be here, such as a proxy or a tensor without memory.
            self.tensors.pop(path, None)
            self.unexplored.append(path)

    def entries_of(self, value: Any) -> dict[Any, Any] | None:
        found = entries.read(value)
        if found is None:
            return None
        if id(value) in self._only_names:
            return {
                name: child for name, child in found.items() if name in self._only_names[id(value)]
            }
        if kind_of(value) in (Kind.DICT, Kind.CODE) or id(value) in self._counting_ids:
            return found
        cls: Any = type(value)
        theirs = origins.library_attributes(cls, self._libraries)
        for name in chain(
            _OF_MODULE if issubclass(cls, nn.Module) else (), self._ignored_names.get(id(value), ())
        ):
            found.pop(name, None)
        return {
            name: child
            for name, child in found.items()
            if name not in theirs or kind_of(child) is Kind.MODULE
        }

    def links(self, value: Any) -> Iterator[tuple[str, Any]]:
        if type(value) is functools.partial:
            yield "func", value.func
            yield from (
                (str(key), part)
                for key, part in chain(enumerate(value.args), value.keywords.items())
            )
        elif kind_of(value) is Kind.CODE:
            yield from super().links(value)
        elif self.is_from_project(type(value)):
            self._code.append(type(value))

    def child_path(self, path: str, holder: Any, key: Any, position: int) -> str:
        if path in self.registries:
            return f"{path.rpartition(' ')[0]}.{key}"
        return super().child_path(path, holder, key, position)

    def forget(self, path: str) -> None:
        super().forget(path)
        self.tensors.pop(path, None)
        self.optimizers.pop(path, None)

    # -- objects -----------------------------------------------------------------------------------

    def _visit(self, path: str, value: Any) -> None:
        match kind_of(value):
            case Kind.TENSOR | Kind.ARRAY:
                self._visit_tensor(path, value)
            case Kind.MODULE:
                self._visit_module(path, value)
            case Kind.OPTIMIZER:
                self._visit_optimizer(path, value)
            case Kind.CODE:
                self._code.append(value)
                for name, part in self.links(value):
                    self.add(f"{path}.{name}", part, path)
            case Kind.DATA | Kind.FILE:
                pass
            case Kind.OBJECT if not self._is_open(value):
                pass
            case Kind.DICT | Kind.SEQUENCE if len(value) > MAX_TENSORS:
                # Comparing it at each step would take too long.
                self.unexplored.append(path)
            case _:
                super().visit(path, value)

    def is_from_project(self, code: Any) -> bool:
        return origins.is_from_project(code) or origins.is_from_local_class(code)

    def _is_open(self, value: Any) -> bool:
        cls: Any = type(value)
        if issubclass(cls, DATA_CLASSES):
            return False
        if cls is CellType or id(value) in self._ignored_names or origins.is_algorithm_class(cls):
            return True
        if not origins.is_open_class(cls, self._libraries) or origins.belongs_to_process(cls):
            return False
        if (
            not self._is_following_code
            or origins.is_library_class(cls)
            or self.is_from_project(cls)
        ):
            return True
        # A variable may hold any client of any package. An average or the like has its tensors near
        # the surface.
        return any(map(_is_or_has_tensor, (entries.read(value) or {}).values()))

    def _owner_of(self, path: str, value: Any, parent: str) -> Owner:
        above = self.owners[parent]
        kind = kind_of(value)
        is_object = (
            kind in (Kind.OBJECT, Kind.MODULE, Kind.OPTIMIZER) and type(value) is not CellType
        )
        is_in_variable = not parent or (
            above.is_variable and kind_of(self.objects.get(above.path)) is Kind.CODE
        )
        if is_in_variable and (not parent or type(value) is not CellType):
            owner = Owner(
                path, is_variable=self._is_following_code, is_container=kind in CONTAINERS
            )
        elif is_object:
            owner = Owner(path, above, is_in_model=above.is_in_model, is_variable=above.is_variable)
        else:
            return above
        # Its numbers are training state all the same.
        owner.has_tensors = issubclass(type(value), LRScheduler)
        return owner

    def _visit_tensor(self, path: str, value: Any) -> None:
        self.tensors[path] = value
        leaves = self.leaves(path)
        # A view, as in a `state_dict()`.
        if any(leaf.untyped_storage().data_ptr() in self._trained_memory for leaf in leaves):
            del self.tensors[path]
            return
        if self.owners[path].is_variable and any(map(_may_be_mapped, leaves)):
            del self.tensors[path]
            leaves = []
        if not leaves and (torch.is_tensor(value) or value.flags.writeable):
            self.unexplored.append(path)
        owner: Owner | None = self.owners[path]
        while owner is not None:
            owner.has_tensors = True
            owner = owner.parent

    def _visit_optimizer(self, path: str, optimizer: Optimizer) -> None:
        layers = list(members(optimizer).values())
        # DeepSpeed's are no members.
        if self._optimizer_ids.isdisjoint(map(id, (*layers, *layers_of(optimizer, "optimizer")))):
            self._optimizer_ids.update(map(id, layers))
            self.optimizers[path] = optimizer

    def _add_optimized(self, path: str, parameter: torch.Tensor, parent: str = "") -> None:
        self.add(path, parameter, parent)
        if self.path_of(parameter) in self.tensors:
            self.with_gradients[f"{path} gradient"] = parameter

    def _add_counting(self, objects: Mapping[str, Any]) -> None:
        """Look into the libraries' objects that count. An adapter saves what its roots hold.

        They come last, so that they rename nothing that a stored run refers to.
        """
        others = {path: one for path, one in objects.items() if id(one) not in self._ignored_names}
        for place, value in plain_counting_objects(others):
            if id(value) in self.ignored_ids or self.path_of(value) in self.holders:
                continue
            self._counting_ids.add(id(value))
            path = self.register(place, value)
            self.classes[path] = type(value)
            self.owners[path] = Owner(path, has_tensors=True)  # so its numbers are training state
            self._visit_entries(path, value)
        self.walk()

    # -- modules -----------------------------------------------------------------------------------

    def _register_parts(self, parts: Parts) -> None:
        """Name what is saved anyway, because other objects refer to it."""
        self._trained: dict[str, nn.Module] = {}
        self._trained_memory: set[int] = set()
        for key, model in parts.models.items():
            for name, module in names.modules(model):
                path = self.register(".".join(filter(None, ("model", key, name))), module)
                self._trained[path] = module
                self._num_parents[path] += 1
                for attribute, parameter in module._parameters.items():
                    if parameter is not None:
                        self.register(f":{path}.{attribute}", parameter)
            # Megatron's DDP hides that method.
            held = map(sharded.local, chain(model.parameters(), nn.Module.buffers(model)))
            self._trained_memory |= {
                tensor.untyped_storage().data_ptr() for tensor in held if is_dense(tensor)
            } - {0}
        self._optimizer_ids = {
            id(member)
            for optimizer in parts.optimizers.values()
            for member in members(optimizer).values()
        }
        for key, optimizer in parts.optimizers.items():
            self.register(f":optimizer{key}", optimizer)
            self.ignored_ids.update(
                map(id, (optimizer.state, optimizer.param_groups, *optimizer.param_groups))
            )
        for key, scheduler in parts.schedulers.items():
            self.register(f":scheduler{key}", scheduler)
            inner = [vars(scheduler).get("scheduler", scheduler)]  # Accelerate wraps it
            for one in inner:
                self.register(f":scheduler{key} part", one)
                inner += vars(one).get("_schedulers", ())

    def _visit_trained(self, models: Mapping[str, nn.Module]) -> None:
        outermost = {id(names.unwrap(model)) for model in models.values()}
        for path, module in self._trained.items():
            self.owners[path] = Owner(path, is_in_model=True, is_layer=id(module) not in outermost)
        if sharded.fsdp1_handles(models):  # FSDP1 turns parameters into plain attributes
            self.unexplored.append("the plain attributes of a model under FSDP1")
            return
        for path, module in self._trained.items():
            if "_defaults" not in vars(module):  # Lightning's adapter saves its metrics
                self._visit_attributes(path, module)

    def _visit_attributes(self, path: str, module: nn.Module) -> None:
        cls: Any = type(module)
        self.owners[path].has_caches = bool(module._non_persistent_buffers_set)
        if origins.is_library_class(cls, self._libraries) and not origins.is_algorithm_class(cls):
            # Only what the script has added. Engines and hooks add private attributes, and more of
            # them during training.
            added = {
                name for name in self.entries_of(module) or () if not name.startswith(("_", "ds_"))
            }
            if not added or (
                path not in self._trained
                and self.path_of(module._modules.get("module")) in self._trained
            ):
                return
            self._only_names[id(module)] = added
        super().visit(path, module)

    def _visit_module(self, path: str, module: Any) -> None:
        # FSDP may have left gathered parameters in the modules. Resharding on some ranks only would
        # make the next forward pass hang.
        if hasattr(type(module), "_get_fsdp_state"):
            for shard in (
                shard for group in sharded.param_groups(module) for shard in group.fsdp_params
            ):
                self._fsdp_shards[id(shard._module_info.module), shard._module_info.param_name] = (
                    shard.sharded_param
                )
        flat = getattr(vars(module).get("_handle"), "flat_param", None)
        if flat is not None:
            self._flat_shards.add(f"{path} shard")
            self.add(f"{path} shard", getattr(flat, "_local_shard", flat).detach(), path)
        is_flat = any(
            f"{path}.".startswith(f"{shard.removesuffix(' shard')}.") for shard in self._flat_shards
        )
        is_swapped = type(module._parameters) not in DICTS.values() or any(
            (id(module), key) in self._fsdp_shards for key in module._parameters
        )
        if is_swapped:
            for key, parameter in list(module._parameters.items()):
                self.add(f"{path}.{key}", self._fsdp_shards.get((id(module), key), parameter), path)
        elif not is_flat:
            self._add_registry(path, "parameters", module._parameters)
        self._add_registry(path, "buffers", module._buffers)
        if not is_flat:
            self._visit_attributes(path, module)
        self._add_registry(path, "modules", module._modules)

    def _add_registry(self, path: str, name: str, registry: Any) -> None:
        if not isinstance(registry, dict):  # TorchScript's
            for key, child in registry.items():
                self.add(f"{path}.{key}", child, path)
        elif registry:
            self.registries.add(f"{path} {name}")
            self.add(f"{path} {name}", registry, path)

    # -- code --------------------------------------------------------------------------------------

    def _follow_code(self, frame: FrameType | None) -> None:
        """Add the globals that reachable code mentions.

        All globals of a large project would cost much, and hardly any is state.
        """
        self._is_following_code = True
        self._mentioned: dict[ModuleType, set[str]] = defaultdict(set)
        self._of_loop: set[tuple[int, str]] = set()
        if frame is not None:
            self._add_variables(frame)
            self._add_globals(frame.f_globals, frame.f_code)
        seen = set()
        while self._code or self._queue:
            self.walk()
            code = self._code.popleft() if self._code else None
            if id(code) not in seen:
                seen.add(id(code))
                self._visit_code(code)
        for module, mentioned in self._mentioned.items():
            self._only_names[id(module)] = mentioned
            self.holders[self._add_namespace(module)] = Holder(
                module, self.entries_of(module) or {}
            )

    def _add_variables(self, frame: FrameType) -> None:
        """Add what the loop's variables hold.

        The variables themselves are the script's to set: most hold a batch or its logits.
        """
        variables = frame.f_locals
        own = top_level_variables(frame.f_code) if variables is frame.f_globals else set(variables)
        self._of_loop = {(id(variables), name) for name in own}
        self._variables = {
            name: variables[name]
            for name in sorted(own)
            if name in variables and not name.startswith(("__", "@"))
        }
        for value in self._variables.values():
            if kind_of(value) is Kind.DATA:
                self.ignored_ids |= ids_below(value)
        for name, value in self._variables.items():
            self.add(name, value, key=name)

    def _visit_code(self, code: Any) -> None:
        if type(code) is FunctionType and self.is_from_project(code):
            self._add_globals(code.__globals__, code.__code__)
            if vars(code):
                self._visit_entries(self._add_namespace(code), code)
        elif (
            issubclass(type(code), type)
            and self.is_from_project(code)
            and not issubclass(code, DATA_CLASSES)
        ):
            path = self._add_namespace(code)
            self._visit_entries(path, code)
            self._code += code.__bases__
            for name, member in vars(code).items():
                if type(member) in (staticmethod, classmethod, property):
                    self.add(
                        f"{path}.{name}",
                        member.fget if type(member) is property else member.__func__,
                        path,
                    )
                elif name == "__call__":
                    self.add(f"{path}.{name}", member, path)

    def _add_globals(self, variables: Mapping[str, Any], code: CodeType) -> None:
        module = sys.modules.get(str(variables.get("__name__")))
        modules = [module] if module is not None and vars(module) is variables else []
        mentioned = [name for name in origins.names_in(code) if not name.startswith("__")]
        for module in modules:
            path = self._add_namespace(module)
            for name in mentioned:
                value: Any = vars(module).get(name)
                if issubclass(type(value), ModuleType):  # as in `settings.scale`
                    modules += (
                        [value] if value not in modules and self.is_from_project(value) else []
                    )
                elif (
                    name not in self._mentioned[module]
                    and (id(vars(module)), name) not in self._of_loop
                ):
                    self._mentioned[module].add(name)
                    self.add(f"{path}.{name}", value, path, name)

    def _add_namespace(self, code: Any) -> str:
        path = self.register(
            origins.module_name(getattr(code, "__qualname__", code.__name__)), code
        )
        self._num_parents[path] += 1
        if path not in self.owners or self.owners[path].path != path:
            self.owners[path] = Owner(path, is_variable=True)
        return path


def _is_visited_later(value: Any) -> bool:
    """The first format did not look into these.

    They must not give another path to an object that it has named.
    """
    cls: Any = type(value)
    if kind_of(value) is Kind.OBJECT:
        return not cls.__dictoffset__ or not (
            origins.is_open_class(cls) or issubclass(cls, LRScheduler)
        )
    return cls is FunctionType or (
        kind_of(value) in CONTAINERS and cls not in (*DICTS.values(), *SEQUENCES.values())
    )


def _may_be_mapped(tensor: torch.Tensor) -> bool:
    return tensor.nbytes > MAX_BORROWED_BYTES and not tensor.untyped_storage().resizable()


def _is_or_has_tensor(value: Any) -> bool:
    if kind_of(value) in CONTAINERS:
        value = next(iter(dict.values(value) if isinstance(value, dict) else value), None)
    return kind_of(value) in (Kind.TENSOR, Kind.ARRAY, Kind.MODULE, Kind.OPTIMIZER)


def _ids_in(values: Iterable[Any]) -> Iterator[int]:
    """Yield the ids of the extras, and of the containers around them.

    Tensors come and go, so they are compared at each snapshot.
    """
    for value in values:
        if kind_of(value) not in (Kind.SCALAR, Kind.IMMUTABLE, Kind.TENSOR):
            yield id(value)
        if kind_of(value) in CONTAINERS and len(value) <= MAX_ITEMS:
            yield from _ids_in(value.values() if isinstance(value, dict) else value)
