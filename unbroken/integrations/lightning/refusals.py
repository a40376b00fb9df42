"""Refuse the Trainers that cannot be resumed exactly, such as one that spawns its workers."""

from __future__ import annotations

import inspect
from typing import Any

from unbroken.core.errors import Refused, Unsupported
from unbroken.core.ports import environment
from unbroken.integrations.lightning.package import UNTESTED
from unbroken.integrations.versions import require_hooks

_STRATEGIES = {
    "SingleDeviceStrategy",
    "DDPStrategy",
    "FSDPStrategy",
    "ModelParallelStrategy",
    "DeepSpeedStrategy",
}

_TRIES = {"LearningRateFinder", "BatchSizeFinder"}
"""Callbacks that train trial steps to search for a setting. A restart would search again."""


def is_search(trainer: Any) -> bool:
    """Return True if the Trainer searches for a learning rate or a batch size."""
    return any(classes_of(one) & _TRIES for one in trainer.callbacks)


def refuse(trainer: Any, lacks: list[str]) -> None:
    """Raise Refused for Trainers and callbacks that cannot be resumed exactly."""
    require_hooks("this Trainer", lacks, "lightning", UNTESTED)
    strategy = classes_of(trainer.strategy)
    launcher = classes_of(trainer.strategy.launcher)
    if not strategy & _STRATEGIES or "SingleDeviceXLAStrategy" in strategy:
        kind = type(trainer.strategy).__name__
        raise Unsupported(
            f"UnbrokenCallback does not support {kind}: use one of {', '.join(sorted(_STRATEGIES))}"
        )
    if "_MultiProcessingLauncher" in launcher:
        raise Unsupported(
            'spawned workers cannot be restarted. Use strategy="ddp" with unbroken run or torchrun'
        )
    launched = environment("WORLD_SIZE") or str(trainer.world_size)
    if str(trainer.world_size) != launched:
        raise Refused(
            f"{launched} processes were launched, but the Trainer expects {trainer.world_size}, "
            "so each would train on the same data: "
            'pass strategy="ddp" to the Trainer, and set devices= to the number of processes'
        )
    for callback in trainer.callbacks:
        if found := classes_of(callback) & _TRIES:
            raise Refused(
                f"{found.pop()} would search again at each restart: run Tuner(trainer) once and "
                "use its result"
            )
    if "dataloader_iter" in inspect.signature(trainer.lightning_module.training_step).parameters:
        raise Unsupported(
            "training_step(dataloader_iter) hides the data position: use training_step(batch, "
            "batch_idx)"
        )


def classes_of(value: Any) -> set[str]:
    return {one.__name__ for one in type(value).__mro__}
