"""The modules of the trained models, which a walk needs at every step although they hardly ever change."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain
from operator import attrgetter
from typing import Any

import torch
from torch import nn

from unbroken.state import names, sharded
from unbroken.state.discovery.origins import is_library_class

MODEL = "model"
"""The name of their root."""

_CHILDREN, _PARAMETERS, _BUFFERS = attrgetter("_modules"), attrgetter("_parameters"), attrgetter("_buffers")


class TrainedModules:
    """One listing of the modules.

    Attributes:
        ids: Those of all modules, without wrappers.
        of_script: The modules whose plain attributes may be the script's state, by name.
    """

    def __init__(self, models: Mapping[str, nn.Module]) -> None:
        named = {
            ".".join(filter(None, (MODEL, key, name))): module for key, model in models.items() for name, module in names.modules(model)
        }
        self._modules = list(named.values())
        self.ids = set(map(id, self._modules))
        self.of_script: dict[str, nn.Module] = {}
        if not sharded.fsdp1_handles(models):  # FSDP1 turns parameters into plain attributes
            self.of_script = {name: module for name, module in named.items() if not is_library_module(module)}
        self._with_wrappers = [module for model in models.values() for module in model.modules()]
        self._marker = self._read_marker(models)

    def is_current(self, models: Mapping[str, nn.Module]) -> bool:
        """Return True if a new listing would be the same."""
        return self._read_marker(models) == self._marker

    def tensors(self) -> list[torch.Tensor]:
        """Return the parameters and buffers that the modules have now."""
        registries = filter(None, chain(map(_PARAMETERS, self._modules), map(_BUFFERS, self._modules)))
        return [tensor for registry in registries for tensor in registry.values() if tensor is not None]

    def _read_marker(self, models: Mapping[str, nn.Module]) -> list[Any]:
        registries = [models, *map(_CHILDREN, self._with_wrappers)]
        filled = list(filter(None, registries))
        return [
            list(map(type, self._with_wrappers)),
            list(map(len, registries)),
            [name for registry in filled for name, _ in registry.items()],  # TorchScript's registry cannot be iterated
            [id(child) for registry in filled for child in registry.values()],
        ]


def is_library_module(module: nn.Module) -> bool:
    """See `is_library_class`."""
    kind: type = type(module)
    return is_library_class(kind)
