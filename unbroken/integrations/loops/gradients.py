"""The gradients that exist between two steps, which no other part of a snapshot holds."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch.optim import Optimizer

from unbroken.state import sharded


def gradient_state(optimizers: Iterable[Optimizer], stepped: Container[int]) -> dict[str, Any]:
    """Return the gradients of the optimizers that have not stepped, because they may be
    accumulating.

    Those of the others have been used. The script has cleared them or will, so it only matters that
    they exist: a parameter that gets no new gradient is updated with zeros, but not with None.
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
    used = set(saved["used"].tolist())
    for number, (_, parameter) in enumerate(_parameters(optimizers)):
        if number not in used and number not in saved["pending"]:
            parameter.grad = None
            continue
        parameter.grad = torch.zeros_like(parameter)
        if number in saved["pending"]:
            sharded.local(parameter.grad).copy_(saved["pending"][number])


def _parameters(optimizers: Iterable[Optimizer]) -> Iterator[tuple[Optimizer, torch.Tensor]]:
    return (
        (optimizer, parameter)
        for optimizer in optimizers
        for group in optimizer.param_groups
        for parameter in group["params"]
    )
