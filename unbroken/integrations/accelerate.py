"""Fault tolerance for Hugging Face Accelerate loops.

`prepare`, `accumulate` and `backward` are used as usual.

    run = follow("runs/gpt", accelerator, model=model, optimizer=optimizer,
                 scheduler=scheduler, loader=loader)
    for epoch in run.epochs(3):
        for batch in run.batches():
            with accelerator.accumulate(model):
                ...                                   # backward, optimizer.step(),
                                                      # scheduler.step(), zero_grad()
            run.step(loss)

See docs/python.md#trainers-and-accelerate for guarantees and limits.
"""

from __future__ import annotations

import dataclasses
import os
import sys
from collections.abc import Iterator, Mapping
from types import FrameType
from typing import Any

import torch
from typing_extensions import Unpack

from unbroken.compat.accelerate import has_updated, self_stepping_engine
from unbroken.core.errors import Refused
from unbroken.core.interpreter.frames import is_break
from unbroken.data.batch_size import length_of
from unbroken.data.split import SplitChange
from unbroken.integrations.adapter import Adapter, LoopPhase, Roots, TrainingSetup
from unbroken.integrations.library_changes import live_objects, require_libraries
from unbroken.integrations.versions import require, require_attributes
from unbroken.state.parts import keyed_parts
from unbroken.training.config import Options
from unbroken.training.own_loops.controls import Controls
from unbroken.training.own_loops.held.roots import calling_code

UNTESTED = (2,)
"""The first version that is not tested."""

require("accelerate", UNTESTED, extra="hf")

__all__ = ["AcceleratedRun", "follow"]

_UNSUPPORTED = {"MEGATRON_LM", "XLA"}

_USED = (
    "sync_gradients",
    "_models",
    "_optimizers",
    "_schedulers",
    "_dataloaders",
    "_custom_objects",
)
"""The attributes of an Accelerator that another version may lack."""

_END = object()


def follow(directory: str | os.PathLike[str], accelerator: Any, **given: Any) -> AcceleratedRun:
    """Open a run for an Accelerate loop, and restore its newest state.

    Call on all ranks, after `accelerator.prepare`.

    Args:
        directory: The run folder, which is created if necessary, or a URL such as
            "s3://bucket/run".
        accelerator: The `Accelerator`.
        **given: The prepared `model`, `optimizer` and `loader`. Optionally `scheduler`, `extras`,
            `rank_extras`, and the options of `unbroken.Run` except `total_steps`, `units` and
            `reduce`. See `AcceleratedRun`.

    Returns:
        The run, whose `epochs` and `batches` replace the loop's iterators.

    Raises:
        NoCheckpoint: A checkpoint is required, and none is usable.
        Refused: The accelerator uses Megatron-LM or XLA, the folder is in use, or its state does
            not fit the objects.
    """
    require_libraries(live_objects(accelerator, given.get("model"), given.get("loader")))
    return AcceleratedRun(directory, accelerator, **given)


class _Progress:
    """The number of finished epochs, and of finished batches in the current one."""

    def __init__(self) -> None:
        self.epoch = 0
        self.batches = 0

    def state_dict(self) -> dict[str, int]:
        return {"epoch": self.epoch, "batches": self.batches}

    def load_state_dict(self, saved: Mapping[str, int]) -> None:
        self.epoch = saved["epoch"]
        self.batches = saved["batches"]

    def move_to(self, epoch: int, batches: int) -> None:
        self.epoch = epoch
        self.batches = batches


class AcceleratedRun(Controls):
    """An Accelerate loop that resumes at the same batch with the same RNG state.

    Args:
        directory: The run folder.
        accelerator: The `Accelerator`.
        model: The model from `accelerator.prepare`, or a list or dict of models.
        optimizer: The prepared optimizer, or a list or dict.
        scheduler: The prepared scheduler, or a list or dict.
        loader: The prepared training loader.
        extras: Other state by name.
        rank_extras: Like `extras`, for state that differs between ranks.
        **options: As for `unbroken.Run`, including `lose_at_most` and `resume`, but not
            `total_steps`, `units` or `reduce`.
    """

    def __init__(
        self,
        directory: str | os.PathLike[str],
        accelerator: Any,
        *,
        model: Any,
        optimizer: Any,
        loader: Any,
        scheduler: Any = None,
        extras: dict[str, Any] | None = None,
        rank_extras: dict[str, Any] | None = None,
        **options: Unpack[Options],
    ) -> None:
        kind = accelerator.distributed_type.value
        if kind in _UNSUPPORTED:
            raise Refused(
                f"distributed_type {kind} is not supported: use DDP, FSDP or DeepSpeed, or see "
                "docs/support.md"
            )
        models = keyed_parts(model, "model")
        if kind != "FSDP":
            models = {key: accelerator.unwrap_model(one) for key, one in models.items()}
        setup = TrainingSetup(
            model=models,
            wrapper=model,
            optimizer=optimizer,
            scheduler=scheduler,
            scaler=accelerator.scaler,
            extras={"accelerate": _Progress()},
            loader=loader,
            dataset=getattr(loader, "dataset", None),
            settings=_settings(accelerator, loader),
            batches_per_step=accelerator.gradient_accumulation_steps * accelerator.num_processes,
            # `_before_first_epoch` decides whether there is repeated code to undo.
            has_start_hooks=False,
        )
        if extras is not None:
            setup.extras["own"] = extras
        if rank_extras is not None:
            setup.rank_extras = rank_extras
        self._adapter = _AcceleratedLoop(accelerator, directory, setup, options)
        self._control(self._adapter.own_loop)

    @property
    def epoch(self) -> int:
        """The current epoch, from 0."""
        return self._adapter.epoch

    @property
    def batch_index(self) -> int:
        """The index of the current batch in its epoch.

        Use it instead of `enumerate`, which starts at 0 again after a restart.
        """
        return self._adapter.batch_index

    def epochs(self, num: int) -> Iterator[int]:
        """Yield the unfinished epochs of `range(num)`, then close the run.

        The code at the end of an epoch, such as an evaluation, belongs to its last step. It runs
        again if it was interrupted.
        """
        return self._adapter.iterate_epochs(num)

    def batches(self) -> Iterator[Any]:
        """Yield the unfinished batches of this epoch.

        A snapshot may be taken when the batch after an update is requested.
        """
        return self._adapter.iterate_batches()

    def step(self, loss: torch.Tensor | float | None = None) -> bool:
        """Record a batch. Call after each `optimizer.step()`.

        Args:
            loss: The loss that was passed to `accelerator.backward`, or None to record none.

        Returns:
            True if the batch completed an update, False while gradients accumulate.

        Raises:
            StepLost: Another rank has failed.
            GaveUp: An earlier state was non-finite.
        """
        return self._adapter.step(loss)

    def close(self) -> None:
        """Commit the last update, wait until it is durable, and release the run.

        The end of `epochs` calls it. Idempotent.
        """
        self._adapter.close()


class _AcceleratedLoop(Adapter):
    """The adapter behind `AcceleratedRun`, which turns the script's iteration over epochs and
    batches into the events of `Adapter`. The constructor opens the run.
    """

    package = "accelerate"
    untested = UNTESTED
    may_train_unprotected = False

    def __init__(
        self,
        accelerator: Any,
        directory: str | os.PathLike[str],
        setup: TrainingSetup,
        options: Options,
    ) -> None:
        super().__init__(accelerator, directory, **options)
        require_attributes(accelerator, _USED, self.package, self.lowest, self.untested)
        self._setup = setup
        self._progress: _Progress = setup.extras["accelerate"]
        self._engine = self_stepping_engine(accelerator)
        self._script_loop = calling_code()
        self._track_prepared_loaders()
        self.open()
        self.resume_order.restore_loader()

        # Decide this before the conversion below. Another batch size may round the position down to
        # 0, although the code at the start of that epoch has run.
        self._resumes_mid_epoch = self._progress.batches > 0
        if (change := self.own_loop.split_change) is not None:
            self._progress.batches = change.batches(self._progress.batches)

        self.epoch: int = self._progress.epoch
        self.batch_index = -1
        self._done = 0
        """The finished batches of the epoch, also those whose gradients are still accumulating."""
        self._iterates_epochs = False
        self._is_at_end = False
        """Whether the epoch's last update is applied, and its boundary waits for the code at the
        end of the epoch.
        """

    def describe(self) -> TrainingSetup:
        return dataclasses.replace(
            self._setup, resplit=self._resplit, discovery=lambda: Roots(loop=self._script_loop)
        )

    def holds(self) -> Mapping[str, Any]:
        """Return all that was prepared or registered for checkpointing.

        `accelerator.save_state` would save the same.
        """
        accelerator = self.trainer
        prepared = {
            "models": accelerator._models,
            "optimizers": accelerator._optimizers,
            "registered": accelerator._custom_objects,
            "schedulers": [getattr(one, "scheduler", one) for one in accelerator._schedulers],
        }
        return {
            f"accelerator {kind}[{number}]": one
            for kind, found in prepared.items()
            for number, one in enumerate(found)
        }

    def iterate_epochs(self, num: int) -> Iterator[int]:
        self._iterates_epochs = True
        self._script_loop = calling_code()
        self._track_prepared_loaders()
        self.resume_order.evaluation.find(self._setup.loader)
        for epoch in range(self._progress.epoch, num):
            self.epoch = epoch
            if self.loop_phase is LoopPhase.RESTORED:
                self._before_first_epoch()
            try:
                yield epoch
            except GeneratorExit:
                self._left(sys._getframe().f_back)
                raise
            if self._end_epoch():
                self.boundary(last=epoch + 1 == num)
        self.close()

    def iterate_batches(self) -> Iterator[Any]:
        batches = self._start_batches()
        while True:
            if not self._is_at_end:
                self.before_fetch()
            batch = self._fetch(batches)
            if batch is _END:
                break
            if self.skips_step:
                self._skip_step(batch, batches)
                continue
            self.begin_batch(batch)
            self.batch_index = self._done
            try:
                yield batch
            except GeneratorExit:
                self._left(sys._getframe().f_back)
                raise
        if not self._is_at_end:
            self.cancel_step()

    def step(self, loss: torch.Tensor | float | None) -> bool:
        accelerator = self.trainer
        self._done += 1
        self.end_batch(None if loss is None else loss / accelerator.gradient_accumulation_steps)
        is_update = (
            accelerator.sync_gradients if self._engine is None else has_updated(self._engine)
        )
        if is_update:
            self._end_update()
        return bool(is_update)

    def close(self) -> None:
        self.own_loop.settle()  # a finished run has started no epoch
        self.resume_order.release()
        self._end_epoch()  # the script may have left its loop, for example to stop early
        self.own_loop.boundary(last=True)
        super().close()

    def _before_first_epoch(self) -> None:
        """Prepare for the script's code at the start of the first epoch after a restart.

        The snapshot already includes the effects of that code, so they must be undone afterwards.
        The exception is a snapshot from between two epochs.
        """
        if self._resumes_mid_epoch or not self.own_loop.completed:
            self.resume_order.remember()
        else:
            self.rewind()

    def _start_batches(self) -> Iterator[Any]:
        self.rewind()
        is_mid_epoch = self._resumes_mid_epoch and not self.loop_phase.has_started
        self._done = self._progress.batches if is_mid_epoch else 0
        if is_mid_epoch and self._engine is not None:
            # Accelerate derives `sync_gradients` from this count. DeepSpeed's engine updates by its
            # own count, so the snapshot may be from the middle of Accelerate's accumulation.
            self.trainer.step = self._done
        self.resume_order.position_loader(self.epoch, self._done, is_mid_epoch=is_mid_epoch)
        self.enter_loop()
        if hasattr(self._setup.loader, "set_epoch"):
            self._setup.loader.set_epoch(self.epoch)
        return self.resume_order.loader.iterate()

    def _fetch(self, batches: Iterator[Any]) -> Any:
        try:
            batch = next(batches, _END)
        except Exception:
            self.own_loop.rescue()
            raise
        self.after_fetch()
        return batch

    def _left(self, frame: FrameType | None) -> None:
        """The script has left its loop. Save the last boundary if an exception was the cause."""
        if not is_break(frame):
            self.own_loop.rescue()

    def _skip_step(self, first: Any, batches: Iterator[Any]) -> None:
        """Use up the batches of one update, without yielding them."""
        accelerator = self.trainer
        dropped = [first]
        while (
            len(dropped) < accelerator.gradient_accumulation_steps
            and not accelerator.gradient_state.end_of_dataloader
        ):
            dropped.append(next(batches))
            self.after_fetch()
        self._done += len(dropped)
        self.drop(dropped)
        self._end_update()

    def _end_update(self) -> None:
        self._progress.move_to(self.epoch, self._done)
        self.end_step(skipped=bool(self.trainer.optimizer_step_was_skipped))
        if self.trainer.gradient_state.end_of_dataloader:
            self.save()
            self._is_at_end = self._iterates_epochs

    def _end_epoch(self) -> bool:
        """Count the epoch as finished if its last update is applied. Returns whether it was."""
        if not self._is_at_end:
            return False
        self._is_at_end = False
        self._progress.move_to(self.epoch + 1, 0)
        return True

    def _track_prepared_loaders(self) -> None:
        for number, prepared in enumerate(self.trainer._dataloaders):
            if prepared is not self._setup.loader:
                self.resume_order.evaluation.track(f"prepared {number}", prepared)

    def _resplit(self, saved: dict[str, Any], change: SplitChange) -> int | None:
        return self.resume_order.loader.resplit(
            saved["place"], self._progress.epoch, self._progress.batches, change
        )


def _settings(accelerator: Any, loader: Any) -> dict[str, Any]:
    """Return the settings that determine the sample order and the batch split."""
    num_samples = length_of(getattr(loader, "dataset", None))
    return {
        "loader": "accelerate",
        "batch": getattr(loader, "total_batch_size", None) or 0,
        "accumulation": accelerator.gradient_accumulation_steps,
        "world_size": accelerator.num_processes,
        "num_samples": num_samples,
        "batches": len(loader) if num_samples >= 0 else -1,
    }
