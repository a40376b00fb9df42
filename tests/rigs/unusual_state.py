"""Small training scripts whose state is hard to resume.

They use plain PyTorch only; `tests.rigs.resuming` runs them.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn
from torch.optim import SGD, AdamW, Optimizer, lr_scheduler

STEPS = 8


@dataclass
class Script:
    """The objects of a script.

    `after` runs after each optimizer step; `inputs` transforms each batch.
    """

    model: Any
    optimizer: Any
    scheduler: Any = None
    extras: dict[str, Any] = field(default_factory=dict)
    after: Callable[[Script, int], Any] = lambda script, step: None
    inputs: Callable[[torch.Tensor, int], torch.Tensor] = lambda x, step: x

    def loss(self, step: int, unit: int = 0) -> torch.Tensor:
        x = torch.randn(8, 4, generator=torch.Generator().manual_seed(100 * step + unit))
        return (self.model(self.inputs(x, step)) - 1).square().mean()


def script(
    *layers: nn.Module, optimizer: Callable[[Any], Any] = lambda p: AdamW(p, lr=0.02), **rest: Any
) -> Script:
    """Put `layers` between two linear layers of width 4."""
    model = nn.Sequential(nn.Linear(4, 4), *layers, nn.Tanh(), nn.Linear(4, 4))
    return Script(model, optimizer(list(model.parameters())), **rest)


def scheduled(make: Callable[[Any], Any]) -> Script:
    made = script()
    made.scheduler = make(made.optimizer)
    return made


class Layer(nn.Module):
    """A layer with one buffer `b`, whose forward is `compute(layer, x)`."""

    def __init__(
        self,
        buffer: torch.Tensor | None,
        compute: Callable[[Any, torch.Tensor], Any],
        persistent: bool = True,
    ) -> None:
        super().__init__()
        self.register_buffer("b", buffer, persistent=persistent)
        self.compute, self.length = compute, 2

    def forward(self, x: torch.Tensor) -> Any:
        return self.compute(self, x)


def centre(layer: Any, x: torch.Tensor) -> Any:
    if layer.b is None:
        layer.b = x.detach().mean(0)
    return x - layer.b


def remember(layer: Any, x: torch.Tensor) -> Any:
    layer.b = torch.cat([layer.b, x.detach()[:1]])
    return x - layer.b.mean(0)


def observe(layer: Any, x: torch.Tensor) -> Any:
    if not layer.b.numel():
        layer.b.resize_(4).zero_()
    return x - layer.b.lerp_(x.detach().mean(0), 0.5)


def positions(layer: Any, x: torch.Tensor) -> Any:
    if layer.b is None or len(x) > layer.length:
        layer.length, layer.b = len(x), torch.arange(float(len(x)))
    return x + layer.b[: len(x), None].cos()


def count_experts(layer: Any, x: torch.Tensor) -> Any:
    layer.b += torch.bincount(x.argmax(1), minlength=len(layer.b))
    return x


class ActNorm(nn.Module):
    """Initializes itself from its first batch, unless it was loaded."""

    def __init__(self) -> None:
        super().__init__()
        self.shift, self.is_set = nn.Parameter(torch.zeros(4)), False
        self.register_load_state_dict_post_hook(
            lambda module, keys: setattr(module, "is_set", True)
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if not self.is_set:
            self.shift.data, self.is_set = x.detach().mean(0), True
        return x - self.shift


class Annealed(nn.Module):
    """Saves a Python number with its own save and load code."""

    temperature = 1.0

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.temperature *= 0.9
        return x / self.temperature

    def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
        destination[prefix + "temperature"] = self.temperature

    def _load_from_state_dict(self, state: Any, prefix: str, *_: Any) -> None:
        self.temperature = state[prefix + "temperature"]


class Params4bit(nn.Parameter):
    pass


class Quantized(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weight = Params4bit(torch.randint(16, (4, 4), dtype=torch.uint8), requires_grad=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x @ (self.weight / 16)


class Wrapper(Optimizer):
    """Shares the groups of the optimizer inside, and does not save its state."""

    def __init__(self, parameters: Any) -> None:
        self.inner = AdamW(parameters, lr=0.02)
        super().__init__(self.inner.param_groups, self.inner.defaults)

    def step(self, closure: Any = None) -> Any:
        self.param_groups[0]["lr"] *= 0.9
        self.inner.step()


class Delegating(Wrapper):
    def state_dict(self) -> Any:
        return self.inner.state_dict()

    def load_state_dict(self, state: Any) -> None:
        self.inner.load_state_dict(state)
        self.param_groups = self.inner.param_groups


class Nesting(Delegating):
    def state_dict(self) -> Any:
        return {"base": super().state_dict()}

    def load_state_dict(self, state: Any) -> None:
        super().load_state_dict(state["base"])


class MasterWeights(Optimizer):
    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, {})
        self.inner = AdamW([p.detach().double() for p in parameters], lr=0.02)

    def step(self, closure: Any = None) -> Any:
        pairs = list(
            zip(self.param_groups[0]["params"], self.inner.param_groups[0]["params"], strict=True)
        )
        for parameter, master in pairs:
            master.grad = parameter.grad.double()
        self.inner.step()
        for parameter, master in pairs:
            parameter.data.copy_(master)


class CountsInGroup(SGD):
    def step(self, closure: Any = None) -> Any:
        for group in self.param_groups:
            group["step"] = group.get("step", 0) + 1
            group["lr"] = 0.1 / group["step"]
        super().step()


class WarmUp(lr_scheduler.LRScheduler):
    def __init__(self, optimizer: Any) -> None:
        self.then = lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
        super().__init__(optimizer)

    def get_lr(self) -> Any:
        if self.last_epoch < 2:
            return [0.01]
        self.then.step()
        return self.then.get_last_lr()


def at_step_3(action: Callable[[Script], Any]) -> Callable[[Script, int], Any]:
    return lambda made, step: step == 3 and action(made)


def unfreezing(action: Callable[[Any, list[Any]], Any]) -> Script:
    made = script(optimizer=lambda p: AdamW(p[2:], lr=0.02))
    made.model[0].requires_grad_(False)
    made.after = at_step_3(
        lambda s: action(s.optimizer, list(s.model[0].requires_grad_().parameters()))
    )
    return made


def widen_head(made: Script) -> None:
    head = made.model[-1]
    head.weight, head.bias = (
        nn.Parameter(torch.cat([p, p[:1]]).detach()) for p in (head.weight, head.bias)
    )
    made.optimizer.param_groups[0]["params"][2:] = head.parameters()


def add_bias(made: Script) -> None:
    made.model[1].bias = nn.Parameter(torch.ones(4))
    made.optimizer.add_param_group({"params": [made.model[1].bias]})


def grow_extras(made: Script, step: int) -> None:
    extras, bias = made.extras, made.model[0].bias.data
    extras["bank"] = torch.cat([extras["bank"], bias[None]])
    extras["history"].append(bias.clone())
    extras["best"] = min(extras["best"], bias.sum())
    extras["args"].seen += 1
    bias += 0.01 * (
        extras["bank"].mean(0) + sum(extras["history"]) + extras["best"] + extras["args"].seen
    )


def embedding(optimizer: Callable[[Any], Any]) -> Script:
    model = nn.Embedding(40, 2, sparse=True)
    return Script(
        model,
        optimizer(model.parameters()),
        inputs=lambda x, step: (x[:, 0] * 99).long().remainder(40).unique(),
    )


SCRIPTS: dict[str, Callable[[], Script]] = {
    "batch norm": lambda: script(nn.BatchNorm1d(4)),
    "load hook": lambda: script(ActNorm()),
    "own save code": lambda: script(Annealed()),
    "wrapper without save code": lambda: script(optimizer=Wrapper),
    "delegating wrapper": lambda: script(optimizer=Delegating),
    "nesting wrapper": lambda: script(optimizer=Nesting),
    "master weights": lambda: script(optimizer=MasterWeights),
    "scheduler inside a scheduler": lambda: scheduled(WarmUp),
    "lazy module": lambda: script(nn.LazyBatchNorm1d()),
    "buffer filled late": lambda: script(Layer(None, centre)),
    "non-persistent buffer filled late": lambda: script(Layer(None, centre, persistent=False)),
    "buffer grows": lambda: script(Layer(torch.zeros(0, 4), remember)),
    "buffer resized in place": lambda: script(Layer(torch.zeros(0), observe)),
    "cache grows": lambda: script(
        Layer(torch.arange(2.0), positions, persistent=False),
        inputs=lambda x, step: x[: 2 + step % 5],
    ),
    "parameter grows": lambda: script(after=at_step_3(widen_head)),
    "parameter appears": lambda: script(nn.Linear(4, 4, bias=False), after=at_step_3(add_bias)),
    "extras grow": lambda: script(
        extras={
            "bank": torch.zeros(1, 4),
            "history": [torch.zeros(4)],
            "best": 9.0,
            "args": Namespace(seen=0),
        },
        after=grow_extras,
    ),
    "group added": lambda: unfreezing(
        lambda optimizer, new: optimizer.add_param_group({"params": new[::-1], "lr": 0.005})
    ),
    "group extended": lambda: unfreezing(
        lambda optimizer, new: optimizer.param_groups[0]["params"].extend(new)
    ),
    "group removed": lambda: script(
        optimizer=lambda p: AdamW([{"params": p[:2]}, {"params": p[2:]}]),
        after=at_step_3(lambda s: s.optimizer.param_groups.pop(0)),
    ),
    "count in group": lambda: script(optimizer=CountsInGroup),
    "expert counts": lambda: script(Layer(torch.zeros(4, dtype=torch.int64), count_experts)),
    "sparse Adam": lambda: embedding(lambda p: torch.optim.SparseAdam(p, lr=0.1)),
    "sparse momentum": lambda: embedding(lambda p: SGD(p, lr=0.5, momentum=0.5)),
    "quantized base": lambda: script(Quantized()),
}
