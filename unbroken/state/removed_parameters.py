"""Parameters that an optimizer still holds after the script has replaced their module.

They no longer affect the model, so neither their values nor their optimizer state are saved. Only
their positions are, because the optimizer's own `state_dict` numbers parameters by position. A
restore puts empty parameters there.
"""

from __future__ import annotations

import torch

_PREFIX = ":"


def name_at(group: int, index: int) -> str:
    """Return the stored name of a removed parameter."""
    return f"{_PREFIX}{group}:{index}"


def is_removed(name: str) -> bool:
    """Return True for a result of `name_at`."""
    return name.startswith(_PREFIX)


class RemovedParameters:
    """Tells a removed parameter from one whose module the script has never registered.

    Attributes:
        known: The ids of the optimizers' parameters that have been seen in a model.
    """

    def __init__(self) -> None:
        self.known: set[int] = set()
        self._watched: set[int] = set()
        self._first_seen: dict[int, tuple[int, torch.Tensor | None]] = {}

    def accepts(self, parameter: torch.Tensor) -> bool:
        """Return True if this parameter was once in a model, and has had no new gradient since."""
        if id(parameter) not in self.known:
            return False
        if parameter.requires_grad and id(parameter) not in self._watched:
            self._watched.add(id(parameter))
            parameter.register_post_accumulate_grad_hook(self._forget)  # type: ignore[no-untyped-call]
        # The hook misses a gradient that the script assigns, so a changed value counts too. The
        # exception is an optimizer that merely goes on applying the last gradient.
        version, gradient = self._first_seen.setdefault(
            id(parameter), (parameter._version, parameter.grad)
        )
        return parameter._version == version or (
            gradient is not None and parameter.grad is gradient
        )

    def placeholder(self) -> torch.Tensor:
        """Return a parameter for the position of a removed one."""
        parameter = torch.nn.Parameter(torch.empty(0))
        self.known.add(id(parameter))
        return parameter

    def _forget(self, parameter: torch.Tensor) -> None:
        self.known.discard(id(parameter))
