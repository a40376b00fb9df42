"""What Lightning does between a step's update and the next batch, and how a restart repeats that.

on_train_batch_end     a ModelCheckpoint may save
on_advance_end         the validation, and the saves that follow it
on_train_epoch_end     the save at the end of an epoch
"""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

from unbroken.patching import table as declared
from unbroken.patching.patch import Patch

_WITHOUT_BATCH = {"Callback", "ModelHooks", "ModelCheckpoint", "TQDMProgressBar", "RichProgressBar"}
"""Lightning's classes whose `on_train_batch_end` reads neither the batch nor the outputs, which no
snapshot holds.
"""


def saves_after_batch(trainer: Any, callback: Any) -> bool:
    """Return True if a ModelCheckpoint is about to save, and a restart could repeat the hooks that
    follow `callback`'s.
    """
    if not any(_is_due(one, trainer.global_step) for one in trainer.checkpoint_callbacks):
        return False
    later = trainer.callbacks[trainer.callbacks.index(callback) + 1 :]
    hooks = [owner.on_train_batch_end for owner in (*later, trainer.lightning_module)]
    return all(map(_needs_no_batch, hooks))


def ends_epoch(trainer: Any) -> bool:
    """Return True after an epoch's last batch."""
    return bool(trainer.fit_loop.epoch_loop._is_training_done)


def repeat_step_end(trainer: Any, fetcher: Any, *, validates: bool | None = None) -> None:
    """Finish the restored step.

    `validates` is None if the snapshot is from before that was decided, inside
    `on_train_batch_end`.
    """
    loop = trainer.fit_loop.epoch_loop
    with ExitStack() as stack:
        if validates is None:
            _end_batch(trainer, loop)
        else:  # use the saved decision, because the interval may be a time
            stack.enter_context(
                Patch(declared.LIGHTNING_LOOP, loop, _should_check_val_fx=lambda *_: validates)
            )
        loop.on_advance_end(fetcher)


def _end_batch(trainer: Any, loop: Any) -> None:
    for checkpoint in trainer.checkpoint_callbacks:
        checkpoint.on_train_batch_end(trainer, trainer.lightning_module, None, None, loop.batch_idx)
    trainer._logger_connector.on_batch_end()
    loop.batch_progress.increment_completed()
    trainer._logger_connector.update_train_step_metrics()


def _is_due(checkpoint: Any, step: int) -> bool:
    every = getattr(checkpoint, "_every_n_train_steps", 0)
    return bool(every) and step % every == 0


def _needs_no_batch(hook: Any) -> bool:
    is_lightnings = getattr(hook, "__module__", "").startswith(("lightning.", "pytorch_lightning."))
    return is_lightnings and hook.__qualname__.partition(".")[0] in _WITHOUT_BATCH
