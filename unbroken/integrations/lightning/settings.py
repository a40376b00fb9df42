"""Read what a run needs to know from a Trainer's settings, such as its last step."""

from __future__ import annotations

import math
from contextlib import suppress
from typing import Any

from unbroken.data.batch_size import length_of
from unbroken.integrations.best_model import keep_best_option


def best_option(trainer: Any) -> dict[str, Any]:
    monitoring = [one for one in trainer.checkpoint_callbacks if getattr(one, "monitor", None)]
    options = (keep_best_option(one.monitor, one.mode) for one in monitoring)
    return next(filter(None, options), {})


def best_paths(trainer: Any) -> list[str]:
    callbacks = trainer.checkpoint_callbacks if trainer.is_global_zero else ()
    return [one.best_model_path for one in callbacks if getattr(one, "monitor", None)]


def max_steps_of(trainer: Any, loader: Any) -> int | None:
    """Return the most updates that `fit` makes.

    `estimated_stepping_batches` would set up the data a second time.
    """
    limits = []
    # Under manual optimization, `max_steps` counts the calls of each optimizer instead.
    if trainer.max_steps > 0 and trainer.lightning_module.automatic_optimization:
        limits.append(trainer.max_steps)
    if (trainer.max_epochs or 0) > 0 and not trainer.reload_dataloaders_every_n_epochs:
        with suppress(TypeError, NotImplementedError):  # a stream has no length
            limit = trainer.limit_train_batches
            batches = (
                min(len(loader), limit) if isinstance(limit, int) else int(len(loader) * limit)
            )
            limits.append(math.ceil(batches / trainer.accumulate_grad_batches) * trainer.max_epochs)
    return min(limits, default=None)


def settings_of(trainer: Any, loader: Any) -> dict[str, Any]:
    """Return the settings that determine the order of samples and how they are split into steps."""
    (limit,) = trainer.fit_loop._combined_loader.limits
    return {
        "loader": "lightning.Trainer",
        "batch": getattr(loader, "batch_size", None) or 0,
        "accumulation": trainer.accumulate_grad_batches,
        "world_size": trainer.world_size,
        "sampler_seed": getattr(getattr(loader, "sampler", None), "seed", 0),
        "num_samples": length_of(getattr(loader, "dataset", None)),
        "batches": int(limit) if math.isfinite(limit) else -1,
    }
