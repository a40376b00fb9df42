"""Attach to verl's synchronous trainer.

verl trains a language model by reinforcement learning. Each step generates responses to prompts
(the *rollout*), and updates the model on them. verl calls that model the *actor*, and PPO's value
model the *critic*. A *Ray actor* is a process.

The loop runs in one Ray actor, the *controller*, and the models are in others. `controller.py`
drives an ordinary `Adapter` in each training worker (`worker.py`), and its own state travels in
their snapshots. `batches.py` keeps the step's rollout, and `watch.py` finds hangs. A failure
restarts the driver.
"""

from __future__ import annotations

import functools
import importlib
from types import ModuleType
from typing import Any

from unbroken.core.launch.attachment import attachment_in_force
from unbroken.core.log import logger
from unbroken.core.ports import SystemClock
from unbroken.core.restarts.restart_policy import OUTAGE_S
from unbroken.integrations.library_changes import fits_libraries
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.attach.trainings import nearest_training, next_directory
from unbroken.worker.link import Preparing, tell
from unbroken.worker.start_reason import attempt

RETRY_S = 5.0


def patch_trainer(module: ModuleType) -> None:
    """Open the run in place of `PPOTrainer._load_checkpoint`."""
    load = module.PPOTrainer._load_checkpoint

    @functools.wraps(load)
    def attached_load(trainer: Any) -> None:
        attachment = attachment_in_force()
        if attachment is None or trainer.config.trainer.get("val_only"):
            load(trainer)
            return
        adapter = f"{__name__}.controller"
        if not fits_libraries(
            next_directory(attachment),
            adapter=adapter,
            prepare=lambda: importlib.import_module(adapter).require_names(trainer),
        ):
            load(trainer)
            return
        from unbroken.integrations.verl.controller import Controller

        Controller(trainer, attachment).open(functools.partial(load, trainer))

    Patch(declared.TRAINING_METHODS, module.PPOTrainer, _load_checkpoint=attached_load)


def patch_resources(module: ModuleType) -> None:
    """Let a restart wait for its GPUs. verl would stop until a lost node has been replaced."""
    check = module.ResourcePoolManager._check_resource_available

    @functools.wraps(check)
    def patient_check(pools: Any) -> None:
        if nearest_training() is None:
            check(pools)
            return
        tell(Preparing())
        # Any restart waits. `start_reason` would miss one whose node was lost before the run was
        # opened.
        is_restart = attempt() > 0
        for number in range(int(OUTAGE_S / RETRY_S) if is_restart else 0):
            try:
                check(pools)
                return
            except ValueError as error:
                if number == 0:
                    logger.info(f"{error}. Waiting up to {OUTAGE_S // 60} minutes for more nodes.")
            SystemClock().sleep(RETRY_S)
        check(pools)

    Patch(
        declared.RAY_PROCESSES, module.ResourcePoolManager, _check_resource_available=patient_check
    )
