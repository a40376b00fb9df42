"""Make Lightning leave out a step, when `Adapter.skips_step` says so.

The step's batches are replaced with None. Lightning does not train on such a batch, but still
counts it and validates after it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from unbroken.integrations.hooks import do_nothing
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch


class SkippedStep:
    """Hides the batches of a step from the module and the callbacks.

    `on_end` gets them after the last one.
    """

    def __init__(self, trainer: Any, on_end: Callable[[list[Any]], None]) -> None:
        self._trainer = trainer
        self._on_end = on_end
        self._batches: list[Any] = []
        self._hidden = ExitStack()

    def drop_next_batch(self) -> None:
        """Call when a batch of the step has been fetched."""
        trainer = self._trainer
        loop = self._trainer.fit_loop.epoch_loop
        update_schedulers = loop.update_lr_schedulers

        def update_epoch_schedulers(interval: str, update_plateau_schedulers: bool) -> None:
            if interval != "step":
                update_schedulers(interval, update_plateau_schedulers)

        for owner, attributes in (
            (
                trainer.lightning_module,
                {"_on_before_batch_transfer": self._take, "on_train_batch_end": self._end_batch},
            ),
            (trainer.strategy, {"batch_to_device": do_nothing}),
            (trainer, {"callbacks": []}),
            (loop, {"update_lr_schedulers": update_epoch_schedulers}),
        ):
            self._hidden.enter_context(
                Patch(declared.SKIPPED_STEP, owner, may_add=True, **attributes)
            )

    def _take(self, batch: Any, **_: Any) -> None:
        self._batches.append(batch)

    def _end_batch(self, *_: Any) -> None:
        self._hidden.close()
        if not self._trainer.fit_loop.epoch_loop._should_accumulate():
            batches = self._batches
            self._batches = []
            self._on_end(batches)
