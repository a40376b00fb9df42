"""Scale the learning rates when the option `batch_scaling` has changed the global batch."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle


def scale_learning_rates(
    optimizers: Iterable[torch.optim.Optimizer], factor: float
) -> list[RemovableHandle]:
    """Multiply the learning rates during each `step()` only, so that schedulers and checkpoints see
    the unscaled ones.
    """
    # A stack, because one step() may call another.
    unscaled: list[list[tuple[dict[str, Any], Any]]] = []

    def before(optimizer: torch.optim.Optimizer, *_: Any) -> None:
        is_nested = bool(unscaled)
        groups = [] if is_nested else optimizer.param_groups
        unscaled.append([(group, group["lr"]) for group in groups if group.get("lr") is not None])
        for group, lr in unscaled[-1]:
            group["lr"] = lr * factor

    def after(*_: Any) -> None:
        for group, lr in unscaled.pop():
            group["lr"] = lr

    if factor == 1:
        return []
    return [
        hook
        for one in optimizers
        for hook in (one.register_step_pre_hook(before), one.register_step_post_hook(after))
    ]
