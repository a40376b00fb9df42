"""Mixed precision in small: a model in half precision whose optimizer holds the float32 masters,
and the state of such a training.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn


class MasterSGD(torch.optim.Optimizer):
    """SGD with momentum on float32 masters; the parameters are their copies in half precision,
    rounded anew after every step.
    """

    def __init__(self, params: Iterable[nn.Parameter], lr: float = 1e-2) -> None:
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is None:
                    continue
                state = self.state[p]
                if not state:
                    state["master"], state["momentum"] = p.float(), torch.zeros_like(p.float())
                state["momentum"].mul_(0.9).add_(p.grad.float())
                state["master"].sub_(group["lr"] * state["momentum"])
                p.copy_(state["master"])


class Halves(nn.Module):
    """Two layers in half precision, between inputs and outputs that are not."""

    def __init__(self, width: int = 5000, dtype: torch.dtype = torch.bfloat16) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Linear(4, width), nn.Linear(width, 2)).to(dtype)
        self.dtype = dtype

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        out: torch.Tensor = self.body(x.to(self.dtype))
        return out.float()


def trained(steps: int, dtype: torch.dtype = torch.bfloat16) -> dict[str, Any]:
    """What a plain loop saves after so many steps: the model in half precision, and the masters
    beside the optimizer that steps them.
    """
    torch.manual_seed(3)
    model = Halves(dtype=dtype)
    masters = {name: p.detach().float() for name, p in model.named_parameters()}
    optimizer = torch.optim.AdamW(list(masters.values()), lr=1e-3)
    for _ in range(steps):
        model(torch.randn(8, 4)).square().mean().backward()
        for name, p in model.named_parameters():
            masters[name].grad, p.grad = p.grad.float() if p.grad is not None else None, None
        optimizer.step()
        with torch.no_grad():
            for name, p in model.named_parameters():
                p.copy_(masters[name])
    return {
        "model": model.state_dict(),
        "masters": masters,
        "optimizer": optimizer.state_dict(),
        "step": steps,
    }
