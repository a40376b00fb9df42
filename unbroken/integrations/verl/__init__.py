"""Attach to verl's synchronous trainer.

Its loop runs in one Ray actor, the *controller*, and the models are in others. `controller.py`
drives an ordinary `Adapter` in each training worker (`worker.py`), and its own state travels in
their snapshots. `batches.py` keeps the step's rollout, and `watch.py` finds hangs. A failure
restarts the program that has started Ray.
"""

from __future__ import annotations

import functools
from types import ModuleType
from typing import Any

from unbroken.core.attachment import attachment_in_force
from unbroken.core.patches import Patch


def patch_trainer(module: ModuleType) -> None:
    """Open the run in place of `PPOTrainer._load_checkpoint`."""
    load = module.PPOTrainer._load_checkpoint

    @functools.wraps(load)
    def attached_load(trainer: Any) -> None:
        attachment = attachment_in_force()
        if attachment is None or trainer.config.trainer.get("val_only"):
            load(trainer)
            return
        from unbroken.integrations.verl.controller import Controller

        Controller(trainer, attachment).open(functools.partial(load, trainer))

    Patch(module.PPOTrainer, _load_checkpoint=attached_load)
