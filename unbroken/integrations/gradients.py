"""Save and restore the gradients that exist between two steps.

Usually there are none that matter. But a loop with two optimizers may step one of them less often,
and that optimizer's gradients are then still accumulating when a snapshot is taken.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch.optim import Optimizer

from unbroken.state import sharded
from unbroken.training.optimizer_hooks import after_each_step


def gradient_state(optimizers: Iterable[Optimizer], stepped: Container[int]) -> dict[str, Any]:
    """Return the gradients for a snapshot. `stepped` has the ids of this step's optimizers.

    Parameters are identified by their index over all optimizers. The result has two entries:

    - "pending" has the gradients of the optimizers that have not stepped.
    - "used" lists the other parameters that have a gradient. The script has zeroed those gradients
      or will, so their values are not saved. But their existence matters: an optimizer updates a
      parameter whose gradient is zero, and skips one whose gradient is None.
    """
    used, pending = [], {}
    for number, (optimizer, parameter) in enumerate(_parameters(optimizers)):
        if parameter.grad is None or parameter.grad.layout is not torch.strided:
            continue
        if id(optimizer) in stepped:
            used.append(number)
        else:
            pending[number] = sharded.local(parameter.grad.detach())
    return {"used": torch.tensor(used, dtype=torch.int32, device="cpu"), "pending": pending}


def restore_gradients(optimizers: Iterable[Optimizer], saved: Mapping[str, Any]) -> None:
    """Restore what `gradient_state` returned. The "used" gradients become zeros."""
    used = set(saved["used"].tolist())
    for number, (_, parameter) in enumerate(_parameters(optimizers)):
        if number not in used and number not in saved["pending"]:
            parameter.grad = None
            continue
        parameter.grad = torch.zeros_like(parameter)
        if number in saved["pending"]:
            sharded.local(parameter.grad).copy_(saved["pending"][number])


class PendingGradients:
    """Follows which of several optimizers have stepped, for a stack that lets the script step."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers
        self._stepping: set[int] = set()
        self._stepped: set[int] = set()
        self._hook = after_each_step(self._note)

    def _note(self, optimizer: Optimizer, *_: Any) -> None:
        self._stepping.add(id(optimizer))

    def end_step(self) -> None:
        """Call after the last update of a step."""
        self._stepped, self._stepping = self._stepping, set()

    def state(self) -> dict[str, Any]:
        return gradient_state(self._optimizers, self._stepped)

    def close(self) -> None:
        self._hook.remove()


def _parameters(optimizers: Iterable[Optimizer]) -> Iterator[tuple[Optimizer, torch.Tensor]]:
    return (
        (optimizer, parameter)
        for optimizer in optimizers
        for group in optimizer.param_groups
        for parameter in group["params"]
    )
