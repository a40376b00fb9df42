"""A callback that makes PyTorch Lightning's Trainer fault tolerant.

    trainer = Trainer(..., callbacks=[UnbrokenCallback("runs/gpt", lose_at_most="30s")])
    trainer.fit(model, loader)

Lightning has no hooks for creating the loader or fetching a batch, so the callback also wraps
methods of the loops during `fit()`. `loop.py` does that, and `state.py` has what it saves.
"""

from __future__ import annotations

from typing import Any

from unbroken.integrations.hooks import CallbackOptions
from unbroken.integrations.library_changes import fits_libraries
from unbroken.integrations.lightning.loop import FittedLoop
from unbroken.integrations.lightning.package import Callback
from unbroken.integrations.lightning.refusals import is_search, refuse

__all__ = ["UnbrokenCallback"]

_UNUSED_STEP_HOOKS = (
    "on_before_zero_grad",
    "on_before_backward",
    "on_after_backward",
    "on_before_optimizer_step",
)


class UnbrokenCallback(CallbackOptions, Callback):  # type: ignore[misc]
    """Resume an interrupted training at the same step, batch and random state.

    If a ModelCheckpoint monitors a metric, the best checkpoint is kept. A restart with another
    batch split or process count is marked as inexact.

    Args:
        directory: The run directory, or a URL such as "s3://bucket/run".
        extras: Further objects to save and restore, by name.
        milestones: Keep a milestone for each checkpoint that the Trainer itself saves.
        lose_at_most: How much work a failure may cost, such as "30s" or "100 steps".
        resume: As for `unbroken.Run`.
        **options: The options of `unbroken.Run`, except `total_steps`, `units` and `reduce`.

    Raises:
        Refused: From `fit()`, for XLA, spawned processes, several training loaders and unsupported
            callbacks.
    """

    _loop: FittedLoop | None = None

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        # This runs before ModelCheckpoint chooses a folder, and before configure_optimizers(),
        # which may create the loader.
        if stage != "fit" or trainer.fast_dev_run or is_search(trainer):
            return

        def install() -> None:
            loop = FittedLoop(trainer, self._directory, self._extras, self._options)
            loop.install()
            self._loop = loop

        objects = [trainer, *trainer.callbacks]
        fits_libraries(self._directory, objects, prepare=install, options=self._options)
        # Lightning passes over a hook that is not callable, and profiles an empty one.
        for name in _UNUSED_STEP_HOOKS:
            if getattr(type(self), name) is getattr(Callback, name):
                setattr(self, name, None)

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        # A Tuner's search ends before this hook, and is not refused.
        if self._loop is None and not trainer.fast_dev_run:
            refuse(trainer, [])

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        if self._loop is not None and self._loop.has_no_run:
            self._loop = None

    def on_train_batch_start(
        self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int
    ) -> None:
        if self._loop is not None:
            self._loop.begin_batch(batch, None if self._loop.batch.weight else 0)

    def on_train_batch_end(
        self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        if self._loop is not None:
            self._loop.computed(outputs, self)

    def on_save_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        if self._loop is not None:
            self._loop.dumped(milestone=self._milestones)

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        if self._loop is not None:
            self._loop.leave(exception)
            self._loop = None

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:
        if self._loop is not None:
            self._loop.close()
            self._loop = None
