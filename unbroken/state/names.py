"""Names of modules, parameters and buffers without the marks that wrappers leave (`module.`,
`_orig_mod.`, `_checkpoint_wrapped_module.`).

A wrapper is known by its class, not by its name: a plain model with a child called `module` keeps
it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DataParallel, DistributedDataParallel

from unbroken.core.limits import MAX_DEPTH
from unbroken.state.walks import walked_once

_PARALLEL = (DistributedDataParallel, DataParallel)
_WRAPPERS = {"_orig_mod": "OptimizedModule", "_checkpoint_wrapped_module": "ActivationWrapper"}
"""Maps a wrapper's attribute for the inner module to the wrapper's class name.

`fully_shard` may subclass that class.
"""


def unwrap(module: nn.Module) -> nn.Module:
    """Strip DDP, DataParallel, torch.compile and checkpoint_wrapper.

    AveragedModel is kept, because it has its own state.
    """
    for _ in range(MAX_DEPTH):
        if isinstance(module, _PARALLEL):
            module = module.module
        elif (inner := _inner(module)) is not None:
            module = inner
        else:
            return module
    raise ValueError(f"a model is wrapped more than {MAX_DEPTH} times")


def _inner(module: nn.Module) -> nn.Module | None:
    for name, kind in _WRAPPERS.items():
        if name in module._modules and any(base.__name__ == kind for base in type(module).__mro__):
            return module._modules[name]
    return None


@walked_once
def modules(model: nn.Module) -> list[tuple[str, nn.Module]]:
    """(name, module) of every module, shared ones under each of their names, in
    registration order.
    """
    found: list[tuple[str, nn.Module]] = []
    _add_modules(model, "", found)
    return found


def _add_modules(module: nn.Module, prefix: str, found: list[tuple[str, nn.Module]]) -> None:
    module = unwrap(module)
    found.append((prefix, module))
    for name, child in module._modules.items():
        if child is not None:
            _add_modules(child, f"{prefix}.{name}" if prefix else name, found)


def member(registry: Any, name: str) -> Any:
    """Return an entry of a module's `_parameters`, `_buffers` or `_modules`, or None.

    A TorchScript module's registries are no dicts: they have neither `get` nor `__iter__`.
    """
    return registry[name] if name in registry else None  # noqa: SIM401


def parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    """Return every parameter by name. A tied parameter appears under each of its names."""
    found: dict[str, nn.Parameter] = {}
    for prefix, module in modules(model):
        for name, value in module._parameters.items():
            if value is not None:
                found[f"{prefix}.{name}" if prefix else name] = value
    return found


def buffers(model: nn.Module) -> dict[str, torch.Tensor]:
    """Return every buffer by name, including non-persistent ones, which also affect the
    next step.
    """
    found: dict[str, torch.Tensor] = {}
    for prefix, module in modules(model):
        for name, value in module._buffers.items():
            if value is not None:
                found[f"{prefix}.{name}" if prefix else name] = value
    return found


def transient_buffers(models: Mapping[str, nn.Module]) -> list[str]:
    """Return all names of the non-persistent buffers.

    With several models, each name starts with the model's key.
    """
    found = []
    for key, model in models.items():
        for prefix, module in modules(model):
            found += [
                ".".join(part for part in (key, prefix, name) if part)
                for name in sorted(module._non_persistent_buffers_set)
            ]
    return found


@walked_once
def parameters_once(models: Mapping[str, nn.Module]) -> dict[str, nn.Parameter]:
    """Return each parameter once by its first name, prefixed with the model's key if there are
    several models.
    """
    found: dict[int, tuple[str, nn.Parameter]] = {}
    for key, model in models.items():
        for name, value in parameters(model).items():
            found.setdefault(id(value), (f"{key}.{name}" if key else name, value))
    return dict(found.values())


def parameter_names(models: Mapping[str, nn.Module]) -> dict[int, str]:
    """Return the names of `parameters_once` by the id of the parameter."""
    return {id(value): name for name, value in parameters_once(models).items()}
