"""Find the models, optimizers and schedulers among the objects of a script's set-up.

A script does not say which of its modules is the model. So the search starts from the optimizers:
the models are the fewest modules that hold the optimized parameters. Any other module, such as an
EMA copy or a frozen teacher, is *untrained state*. It goes to `training.own_loops.held`, which
saves it only if it changes. The same holds for *loose tensors*, those outside of modules.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterable, Set
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import torch
from torch import nn
from torch.optim import Optimizer

from unbroken.integrations.loops.graph import LoopGraph
from unbroken.integrations.loops.megatron_core import CoreTraining
from unbroken.state import sharded
from unbroken.state.deepspeed.engine import is_training_engine
from unbroken.state.discovery import entries, origins
from unbroken.state.discovery.kinds import Kind, kind_of
from unbroken.state.flatten import has_state
from unbroken.state.optimizer_state import members, unwrapped
from unbroken.training.own_loops.ddp_buckets import ddp_wrappers
from unbroken.training.own_loops.deepspeed_engines import layers_of

MAX_SAMPLED = 256
"""About this many tensors are sampled for one step's digest, which takes 1 ms."""


class TrainedObjects:
    """The objects that a loop trains.

    `models`, `optimizers` and `schedulers` are dicts whose keys name the objects in snapshots. A
    single object has the key "".

    Args:
        graph: The set-up's objects.
        is_wide_search: The loop's variables did not lead to a module with its optimizer, so the
            graph was extended with `find_enclosed`. Optimized tensors without a module then count
            as a model.
        megatron: The objects of Megatron-Core, if the loop uses it. Nothing else is trained then.

    Attributes:
        engines: The DeepSpeed engines among the models. Each has its own optimizer and scheduler,
            which are not in `optimizers` and `schedulers`.
        held_engines: The engines that are submodules of other modules, by path.
        parameters: The parameters of all `optimizers`.
        unoptimized: The models' other parameters. There are none under an engine.
        wrappers: The DDP wrappers.
        scaler, other_scalers: The first enabled `GradScaler`, and any further ones.
        num_shares: Into how many subsets `state_tensors` divides the tensors. A step hashes one.
    """

    def __init__(
        self,
        graph: LoopGraph,
        *,
        is_wide_search: bool = False,
        megatron: CoreTraining | None = None,
    ) -> None:
        self._graph = graph
        self.megatron = megatron
        self.is_wide_search = is_wide_search
        modules = _first_path_of_each(
            (path, _without_fabric(module)) for path, module in graph.of_type(nn.Module)
        )
        sharded.reshard(modules)
        self.held_engines = _engines_inside(modules)
        engines = {path: module for path, module in modules.items() if is_training_engine(module)}
        engines = _first_path_of_each([*engines.items(), *self.held_engines.items()])
        self.engines = list(engines.values())
        optimizers = {} if megatron else self._find_optimizers()
        self.optimizers = _with_stored_keys(optimizers)
        self.parameters = [
            parameter
            for one in optimizers.values()
            for group in one.param_groups
            for parameter in group["params"]
        ]
        self.models = _with_stored_keys(
            engines | _covering_modules(modules, set(map(id, self.parameters)))
        )
        if megatron is not None:
            self.models = {str(number): chunk for number, chunk in enumerate(megatron.chunks)}
        if is_wide_search and self.parameters and not self.models:
            self.models = {"": _module_of(self.parameters)}
        self.wrappers = list(_first_path_of_each(ddp_wrappers(modules).items()).values())
        scalers = [
            scaler for _, scaler in graph.of_type(torch.amp.GradScaler) if scaler.is_enabled()
        ]
        self.scaler = next(iter(scalers), None)
        self.other_scalers = {str(number): one for number, one in enumerate(scalers[1:])}

        of_models = {id(one): one for model in self.models.values() for one in model.parameters()}
        self._trained_parameter_ids = set(of_models)
        others = set() if self.engines or megatron else of_models.keys() - map(id, self.parameters)
        self.unoptimized = [one for key, one in of_models.items() if key in others]
        self._untrained_modules = {
            path: module for path, module in modules.items() if not self._is_trained(module)
        }
        self._optimizer_ids = {
            id(member)
            for optimizer in optimizers.values()
            for member in members(optimizer).values()
        }
        # Fabric calls a DeepSpeed engine's optimizer directly, so the engine's `global_steps` stays
        # 0. The calls of that optimizer must therefore count as updates too.
        self._optimizer_ids |= {
            id(layer)
            for engine in self.engines
            for layer in layers_of(engine.optimizer, "optimizer")
        }
        self.schedulers = _with_stored_keys(self._find_schedulers())
        self._loose_tensor_paths = [
            path
            for path in graph.tensor_locations
            if id(graph.objects[path]) not in self._trained_parameter_ids
        ]
        unopened = (
            (path, value) for path, value in graph.of_type(object) if path not in graph.holders
        )
        self._library_objects = {
            path: one
            for path, one in unopened
            if kind_of(one) is Kind.OBJECT and origins.is_algorithm_class(cast(Any, type(one)))
        }

        self._layers = [_layers_with_state(module) for module in self.models.values()]
        # An estimate: a weight and a bias for each layer, and Adam's three tensors for each
        # parameter.
        num_tensors = 2 * sum(map(len, self._layers)) + 3 * len(self.parameters)
        self.num_shares = max(1, math.ceil(num_tensors / MAX_SAMPLED))

    @functools.cached_property
    def torch_optimizers(self) -> list[Optimizer]:
        """All plain torch optimizers, including those inside DeepSpeed's and Megatron's."""
        if self.megatron is not None:
            return list(self.megatron.engine.optimizers)
        inner = (_innermost_optimizer(engine.optimizer) for engine in self.engines)
        return [*self.optimizers.values(), *inner]

    def engine_steps(self) -> int:
        """Return the sum of `global_steps` of the DeepSpeed engines and of Megatron-Core.

        It includes the updates that an overflow has cancelled, which call no torch optimizer.
        """
        count = 0 if self.megatron is None else self.megatron.global_steps
        for engine in self.engines:
            count += int(engine.global_steps)
        return count

    def is_update(self, optimizer: Optimizer) -> bool:
        """Return True if a step of this optimizer trains one of the models.

        It is False for an optimizer of something else, such as a linear probe or an adversarial
        input.
        """
        if id(optimizer) in self._optimizer_ids:
            return True
        return not (self.engines or self.megatron) and any(
            id(parameter) in self._trained_parameter_ids
            for group in optimizer.param_groups
            for parameter in group["params"]
        )

    def untrained_state(self, referenced: Set[str] | None) -> SimpleNamespace:
        """Return the untrained modules, loose tensors and libraries' objects that may hold state.

        `referenced` is `Capture.referenced` of the newest capture, or None if there is none yet.
        Tensors that the script no longer uses are left out.
        """
        free = {
            path: self._graph.objects[path]
            for path in self._loose_tensor_paths
            if self._is_in_use(path, referenced)
        }
        return SimpleNamespace(**self._untrained_modules, **free, **self._library_objects)

    def state_tensors(self, share_index: int) -> list[Any]:
        """Return one share of the tensors of the models and the optimizers, for a step's digest.

        Hashing all tensors of a large model at each step would be slow, so steps take turns with
        the `num_shares` shares. The result may contain values that are no tensors.
        """
        share, found = slice(share_index, None, self.num_shares), list[Any]()
        for layers in self._layers:
            for layer in layers[share]:
                found += layer._parameters.values()
                found += [
                    buffer
                    for name, buffer in layer._buffers.items()
                    if name not in layer._non_persistent_buffers_set
                ]
        for optimizer in self.torch_optimizers:
            for parameter in [
                parameter for group in optimizer.param_groups for parameter in group["params"]
            ][share]:
                state = optimizer.state.get(parameter, {})
                found += [state[name] for name in sorted(state, key=str)]
        return found

    def discarded_tensors(self, referenced: Set[str] | None) -> list[Any]:
        """Return the set-up's loose tensors that the script no longer refers to."""
        return [
            self._graph.objects[path]
            for path in self._loose_tensor_paths
            if not self._is_in_use(path, referenced)
        ]

    def _is_in_use(self, path: str, referenced: Set[str] | None) -> bool:
        """Return True if a variable refers to this tensor, or it is still in its first place."""
        if referenced is None or path in referenced:
            return True
        graph = self._graph
        is_in_place = _is_still_at(*graph.tensor_locations[path], graph.objects[path])
        return is_in_place and not graph.is_container_dropped(path, referenced)

    def _is_trained(self, module: nn.Module) -> bool:
        """Return True for a model, or for a wrapper of one that adds no parameters.

        A module that holds an engine is no part of a model, so its buffers must be watched.
        """
        if self.held_engines and _engines_inside({"": module}):
            return False
        parameters = set(map(id, module.parameters()))
        is_wrapper = any(model in set(module.modules()) for model in self.models.values())
        return is_wrapper and parameters <= self._trained_parameter_ids

    def _find_optimizers(self) -> dict[str, Optimizer]:
        """Return the optimizers by path, apart from those inside an engine or another optimizer."""
        of_engines = {
            id(layer)
            for engine in self.engines
            for layer in (*layers_of(engine.optimizer, "optimizer"), engine.basic_optimizer)
        }
        of_engines |= {id(engine.client_optimizer) for engine in self.engines}
        found = _first_path_of_each(
            (path, unwrapped(optimizer)) for path, optimizer in self._graph.of_type(Optimizer)
        )
        inner = {
            id(member)
            for optimizer in found.values()
            for name, member in members(optimizer).items()
            if name
        }
        return {
            path: one
            for path, one in found.items()
            if id(one) not in of_engines | inner and isinstance(one, Optimizer)
        }

    def _find_schedulers(self) -> dict[str, Any]:
        """Return the schedulers of torch, timm and DeepSpeed by path, except an engine's own."""
        of_engines = {id(engine.lr_scheduler) for engine in self.engines}
        found = {}
        for path, value in self._graph.of_type(object):
            is_torchs = issubclass(type(value), torch.optim.lr_scheduler.LRScheduler)
            if not (
                is_torchs
                or (
                    type(value).__module__.startswith(("timm.", "deepspeed."))
                    and "sched" in type(value).__module__
                )
            ):
                continue  # any other scheduler is saved with the variables
            optimizer = unwrapped(vars(value).get("optimizer"))
            if (
                id(value) not in of_engines
                and has_state(value)
                and (id(optimizer) in self._optimizer_ids or self.engines)
            ):
                found[path] = value
        return found


def _engines_inside(modules: dict[str, nn.Module]) -> dict[str, Any]:
    """Return the DeepSpeed engines that train and are submodules of these modules, by path."""
    return _first_path_of_each(
        (f"{path}.{name}", member)
        for path, module in modules.items()
        for name, member in module.named_modules()
        if name and is_training_engine(member)
    )


def _module_of(tensors: Iterable[Any]) -> nn.Module:
    """Return a module with these parameters, for a loop that optimizes an image or the like."""
    module = nn.Module()
    module._parameters.update((str(number), tensor) for number, tensor in enumerate(tensors))
    return module


def _layers_with_state(module: nn.Module) -> list[nn.Module]:
    return [layer for layer in module.modules() if layer._parameters or layer._buffers]


def _innermost_optimizer(optimizer: Any) -> Optimizer:
    """Return the torch optimizer inside DeepSpeed's."""
    layers = layers_of(optimizer, "optimizer")
    return [layer for layer in layers if isinstance(layer, Optimizer)][-1]


def _covering_modules(modules: dict[str, nn.Module], optimized: set[int]) -> dict[str, nn.Module]:
    """Choose few and small modules that together hold the optimized parameters.

    `optimized` has the parameters' ids. If two modules have the same parameters, the outer one is
    chosen, such as a DDP wrapper instead of the module in it.
    """
    parameters = {path: set(map(id, module.parameters())) for path, module in modules.items()}
    chosen = {}
    while optimized and modules:
        path = max(
            modules,
            key=lambda one: (
                len(parameters[one] & optimized),
                -len(parameters[one]),
                len(list(modules[one].modules())),
            ),
        )
        if not parameters[path] & optimized:
            break
        chosen[path] = modules[path]
        optimized = optimized - parameters[path]
    return chosen


def _without_fabric(module: Any) -> Any:
    """Return the module inside Lightning Fabric's wrapper, or else `module` itself."""
    return dict(module._modules).get("_forward_module", module)


def _is_still_at(holder: Any, key: Any, value: torch.Tensor | np.ndarray[Any, Any]) -> bool:
    """Return True if `holder` still has this tensor or array under `key`."""
    # A variable has a key, and may have been reassigned, so it counts only if it is referenced. A
    # function's default value has no key, and stays.
    if holder is None:
        return key is None
    if isinstance(holder, (*entries.SEQUENCES, tuple)):
        return key < len(holder) and holder[key] is value  # type: ignore[index]
    found = holder if type(holder) is dict else entries.read(holder) or {}
    return found.get(key) is value


def _first_path_of_each(found: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Return the objects by path. An object with several paths keeps only the first."""
    first: dict[int, tuple[str, Any]] = {}
    for path, value in found:
        first.setdefault(id(value), (path, value))
    return dict(first.values())


def _with_stored_keys(found: dict[str, Any]) -> dict[str, Any]:
    """Replace paths with the keys that snapshots use: "" for one object, or else dotless paths."""
    if len(found) == 1:
        return {"": next(iter(found.values()))}
    return {path.replace(".", "_"): value for path, value in found.items()}
