"""Parameters that an optimizer still holds after the script has replaced their module.

They no longer affect the model, so neither their values nor their optimizer state are saved. Only
their positions are, because the optimizer's own `state_dict` numbers parameters by position. A
restore puts empty parameters there.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch.optim import Optimizer

_PREFIX = ":"


def name_at(group: int, index: int) -> str:
    """Return the stored name of a removed parameter."""
    return f"{_PREFIX}{group}:{index}"


def is_removed(name: str) -> bool:
    """Return True for a result of `name_at`."""
    return name.startswith(_PREFIX)


class RemovedParameters:
    """Tells a removed parameter from one whose module the script has never registered."""

    def __init__(self) -> None:
        self._registered: set[int] = set()
        self._versions: dict[int, int] = {}

    def register(self, optimizers: Iterable[Optimizer]) -> None:
        """Call while the optimizers hold only parameters of the models."""
        for optimizer in optimizers:
            for group in getattr(optimizer, "param_groups", ()):
                self._registered.update(map(id, group["params"]))

    def accepts(self, parameter: torch.Tensor) -> bool:
        """Return True if this parameter of no model was registered, and is no longer updated."""
        if id(parameter) not in self._registered:
            return False
        return self._versions.setdefault(id(parameter), parameter._version) == parameter._version

    def placeholder(self) -> torch.Tensor:
        """Return a parameter for the position of a removed one."""
        parameter = torch.nn.Parameter(torch.empty(0))
        self._registered.add(id(parameter))
        return parameter
