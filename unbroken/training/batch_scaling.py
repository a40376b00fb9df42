"""Apply `batch_scaling` to a run's data and optimizers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Literal

import msgspec
import torch
from torch.utils.hooks import RemovableHandle

from unbroken.core.order.scaling import BatchScaling
from unbroken.data.loader import OrderedSource, Source
from unbroken.training.external_source import ExternalSource


def scaling_options(
    rule: Literal["keep", "linear", "sqrt", "per_rank"], source: Source, units: int, world_size: int
) -> dict[str, Any]:
    """Return what a new run stores about its rule.

    A loop outside `Run` stores nothing, because each of its launches may choose.

    Raises ValueError if the data cannot follow it.
    """
    if rule == "keep" or isinstance(source, ExternalSource):
        return {}
    if rule == "per_rank":
        raise ValueError(
            'batch_scaling="per_rank" is for loops outside unbroken.Run: use "linear" or "sqrt", '
            "or leave it out"
        )
    if not isinstance(source, OrderedSource):
        raise ValueError(
            f"batch_scaling={rule!r} needs unbroken.Run with unbroken.Batches or "
            "unbroken.Sampler: use those, or leave it out"
        )
    global_batch = source.facts()["global_batch"]
    if global_batch % units:
        raise ValueError(
            f"batch_scaling={rule!r} needs units of equal size: make global_batch={global_batch} "
            f"a multiple of units={units}"
        )
    scaling = BatchScaling(
        rule=rule, world_size=world_size, units=units, unit_size=global_batch // units
    )
    return {"batch_scaling": msgspec.to_builtins(scaling)}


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
