"""Restore the state that DeepSpeedCPUAdam keeps in its C++ kernel, and that DeepSpeed's own
checkpoints lose.

The kernel keeps beta**step as a running float32 product. If the step count jumps, as at a resume,
the kernel calls pow() instead, which rounds differently, so the resume would not be bit-identical.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from unbroken.state.deepspeed.partitions import LAYOUTS


def betas_of(wrapper: Any) -> list[Any]:
    """Return the betas of each parameter group of `engine.optimizer`.

    Call before any state is loaded.
    """
    return [group.get("betas") for group in getattr(wrapper, "param_groups", ())]


def replay_bias_correction(wrapper: Any, initial_betas: Sequence[Any]) -> None:
    """Repeat the kernel's calls of all past steps on one dummy element.

    Does nothing for other optimizers.
    """
    optimizer, layout = getattr(wrapper, "optimizer", None), LAYOUTS.get(type(wrapper).__name__)
    if optimizer is None or layout is None or not hasattr(optimizer, "ds_opt_adam"):
        return
    stepped = [partition for partition in layout(wrapper) if optimizer.state.get(partition.master)]
    last = max((int(optimizer.state[partition.master]["step"]) for partition in stepped), default=0)
    # A scheduler that changes the betas makes the kernel call pow() at every step. Replaying with
    # the initial betas preserves that behaviour.
    betas = [initial_betas[partition.group] for partition in stepped]
    dummies = [torch.zeros(1, dtype=torch.float32, device="cpu") for _ in range(4)]
    for step in range(last + 1):  # step 0 resets the product
        for beta1, beta2 in betas:
            optimizer.ds_opt_adam.adam_update(
                optimizer.opt_id, step, 0.0, beta1, beta2, 1.0, 0.0, False, *dummies
            )
