"""Estimate the gradient of lost units from the optimizer's momentum, which averages the recent
gradients and costs no extra memory.

Under `--compensate extrapolate`, the survivors do this instead of computing a lost rank's units.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch

from unbroken.state.optimizer_state import members
from unbroken.state.sharded import local


def has_momentum(optimizer: torch.optim.Optimizer) -> bool:
    """Return True if the optimizer keeps a first moment, as the Adam family and SGD with momentum
    do.
    """
    return all(
        group.get("betas", [0])[0] or ("dampening" in group and group["momentum"])
        for group in optimizer.param_groups
    )


@torch.no_grad()
def extrapolate(
    optimizers: Iterable[torch.optim.Optimizer], lost_share: float, scaler: Any = None
) -> None:
    """Replace each gradient g, the mean over the remaining units, by (1 - lost_share) g +
    lost_share m.

    m is the first moment without its bias. A parameter that has none yet keeps g.
    """
    loss_scale = 1.0 if scaler is None else scaler.get_scale()
    seen: set[int] = set()
    for optimizer in (member for outer in optimizers for member in members(outer).values()):
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                moment, factor = _first_moment(optimizer.state.get(parameter, {}), group)
                if moment is not None and parameter.grad is not None and id(parameter) not in seen:
                    seen.add(id(parameter))
                    local(parameter.grad).mul_(1 - lost_share).add_(
                        local(moment), alpha=lost_share * factor * loss_scale
                    )


def _first_moment(
    state: Mapping[str, Any], group: Mapping[str, Any]
) -> tuple[torch.Tensor | None, float]:
    """Return the moment, and the factor that makes it a mean of gradients."""
    if "exp_avg" in state:
        step = float(state.get("step", 0))
        return state["exp_avg"], 1 / (1 - float(group["betas"][0]) ** step) if step else 1.0
    # SGD; other optimizers store a moving average, or one of rescaled gradients.
    if "dampening" in group:
        return state.get("momentum_buffer"), (1 - group["momentum"]) / (1 - group["dampening"])
    return None, 1.0
