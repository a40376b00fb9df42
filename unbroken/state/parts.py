"""The objects whose state a run saves, as the script or its adapter has given them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch
from torch import nn

from unbroken.state.engine import Engine
from unbroken.state.flatten import Item, has_state
from unbroken.state.optimizer_state import members, unwrapped
from unbroken.state.rebuild import Pieces
from unbroken.state.stages import Stages


class OutsideModels(Protocol):
    """The optimized parameters that are in no model, by name."""

    def read(self) -> dict[str, torch.Tensor]: ...

    def join(self, paths: Iterable[str]) -> None: ...


class Held(Protocol):
    """State that a trainer holds without having registered it.

    `training.own_loops.held` implements this.
    """

    @property
    def outside_models(self) -> OutsideModels: ...

    def first_layers(self) -> dict[str, str]: ...

    def saved_switches(self) -> Iterable[str]: ...

    def items(self) -> list[Item]: ...

    def shard_items(self) -> list[Item]: ...

    def restore(self, pieces: Pieces) -> None: ...


@dataclass
class Parts:
    """The objects that `TrainingState` saves, by key. A single object has the key "".

    `extras` are further objects that all ranks share, and `rank_extras` differ between ranks.
    """

    models: dict[str, nn.Module]
    optimizers: dict[str, torch.optim.Optimizer]
    schedulers: dict[str, Any] = field(default_factory=dict)
    scaler: Any = None
    extras: dict[str, Any] = field(default_factory=dict)
    rank_extras: dict[str, Any] = field(default_factory=dict)
    scheduler_interval: str = "step"
    stages: Stages | None = None
    engines: dict[str, Engine] = field(default_factory=dict)
    """The libraries that keep shards of their own, by the key of their optimizer."""
    held: Held | None = None

    @property
    def divider(self) -> Engine | None:
        """The engine that divides the model among the ranks, if there is one.

        It holds the optimizers itself.
        """
        return next((engine for engine in self.engines.values() if engine.divides_model), None)

    def schedulers_per(self, interval: str) -> list[Any]:
        """Return the schedulers that `Run` steps after each "step" or each "epoch"."""
        return list(self.schedulers.values()) if interval == self.scheduler_interval else []


def keyed_parts(value: Any, what: str) -> dict[str, Any]:
    """Normalise one object, a list or a dict to a dict.

    Raises ValueError for a key that cannot be part of a name.
    """
    if value is None:
        return {}
    if isinstance(value, Mapping):
        for key in value:
            if not isinstance(key, str) or not key or "." in key:
                raise ValueError(f"{what}: key {key!r} must be a non-empty string without dots")
        return dict(value)
    if isinstance(value, list | tuple):
        return {str(i): item for i, item in enumerate(value)} if len(value) != 1 else {"": value[0]}
    return {"": value}


def unknown_schedule(parts: Parts) -> list[str]:
    """Return a note if an optimizer seems to have a scheduler that would not be saved."""
    is_known = bool(parts.schedulers) or any(
        has_state(extra) and hasattr(extra, "optimizer") for extra in parts.extras.values()
    )
    if is_known or not any(
        "initial_lr" in group
        for optimizer in parts.optimizers.values()
        for group in optimizer.param_groups
    ):
        return []
    return [
        "the optimizer has an initial_lr. If a scheduler set it, pass it as scheduler=, or it "
        "starts over at each restart"
    ]


def check_schedulers(parts: Parts) -> None:
    """Raise unless each scheduler is one, and belongs to one of the optimizers."""
    known = {
        id(member)
        for optimizer in parts.optimizers.values()
        for member in members(optimizer).values()
    }
    for scheduler in parts.schedulers.values():
        if isinstance(scheduler, type) or not all(
            hasattr(scheduler, name) for name in ("step", "state_dict", "load_state_dict")
        ):
            raise TypeError(
                f"scheduler= got {scheduler!r:.100}: pass a torch.optim.lr_scheduler, made "
                "from the optimizer"
            )
        owner = unwrapped(getattr(scheduler, "optimizer", None))
        if (
            isinstance(owner, torch.optim.Optimizer)
            and id(owner) not in known
            and not parts.engines
        ):
            raise ValueError(
                f"scheduler {type(scheduler).__name__} belongs to an optimizer that is not in "
                "optimizer=: pass that optimizer too"
            )


def check_optimizers(parts: Parts) -> None:
    """Raise TypeError unless there are optimizers, and each is one."""
    if not parts.optimizers and parts.divider is None:
        raise TypeError(
            "optimizer= is empty: pass the torch.optim.Optimizer (or a list or dict of them) "
            "that trains the model"
        )
    for optimizer in parts.optimizers.values():
        if not isinstance(optimizer, torch.optim.Optimizer):
            raise TypeError(
                f"optimizer= got {optimizer!r:.100}: pass a torch.optim.Optimizer, made from "
                "the model's parameters"
            )
