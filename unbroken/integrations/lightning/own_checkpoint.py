"""Have Lightning save a checkpoint that it has not planned, for `unbroken leave`."""

from __future__ import annotations

import os
from typing import Any

from unbroken.core.launch.leaving import OwnCheckpoint

NO_RANDOM_STATE = (
    "Lightning's checkpoints hold no random state, unless your module saves it. With dropout or "
    "shuffling, the plain command then draws other numbers than an uninterrupted run, as it does "
    "after any resume of Lightning."
)
NO_POSITION = (
    "This step is inside an epoch. Lightning will take the epoch's remaining batches from the "
    "start of the loader, because that has no state_dict()."
)


def save_own_checkpoint(trainer: Any) -> OwnCheckpoint:
    """Write `last-STEP.ckpt`, a name that `ckpt_path="last"` finds. Call on all ranks."""
    folders = (getattr(callback, "dirpath", None) for callback in trainer.checkpoint_callbacks)
    folder = next(filter(None, folders), trainer.default_root_dir)
    path = os.path.join(folder, f"last-{trainer.global_step}.ckpt")
    progress = trainer.fit_loop.epoch_loop.batch_progress
    epochs = trainer.fit_loop.epoch_progress.current
    # With `max_steps`, Lightning would take the next epoch for finished too.
    if progress.is_last_batch and epochs.started == epochs.processed:
        progress.reset_on_run()
    trainer.save_checkpoint(path, weights_only=False)

    notes = [NO_RANDOM_STATE]
    is_inside_epoch = progress.current.ready and not progress.is_last_batch
    loaders = trainer.fit_loop._combined_loader.flattened
    if is_inside_epoch and not all(hasattr(loader, "state_dict") for loader in loaders):
        notes.append(NO_POSITION)
    return OwnCheckpoint(path=path, step=trainer.global_step, argument="ckpt_path", notes=notes)
