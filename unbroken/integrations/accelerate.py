"""Fault tolerance for Hugging Face Accelerate loops. `prepare`, `accumulate` and `backward` are used as usual.

    run = follow("runs/gpt", accelerator, model=model, optimizer=optimizer, scheduler=scheduler, loader=loader)
    for epoch in run.epochs(3):
        for batch in run.batches():
            with accelerator.accumulate(model):
                ...                                   # backward, optimizer.step(), scheduler.step(), zero_grad()
            run.step(loss)

See docs/huggingface.md for guarantees and limits.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping
from types import FrameType
from typing import Any

import torch
from typing_extensions import Unpack

from unbroken.compat.accelerate import has_updated, self_stepping_engine
from unbroken.core.errors import Refused
from unbroken.core.frames import is_break
from unbroken.data.evaluation import EvaluationLoaders
from unbroken.data.failed import loaded
from unbroken.data.foreign import num_samples
from unbroken.data.framework import FrameworkLoader
from unbroken.integrations.versions import require
from unbroken.state.training_state import Parts, keyed_parts
from unbroken.training.config import Options
from unbroken.training.own_loops.batch_digest import PendingDigest, content_digest, digest_later
from unbroken.training.own_loops.controls import Controls
from unbroken.training.own_loops.held.walk import Roots
from unbroken.training.own_loops.identity.job import Job
from unbroken.training.own_loops.own_loop import OwnLoop, OwnLoopData
from unbroken.training.rewind import Rewind

UNTESTED = (2,)
"""The first version that is not tested."""

require("accelerate", UNTESTED, extra="hf")

__all__ = ["AcceleratedRun", "follow"]

_UNSUPPORTED = {"MEGATRON_LM", "XLA"}


def follow(directory: str | os.PathLike[str], accelerator: Any, **given: Any) -> AcceleratedRun:
    """Open a run for an Accelerate loop, and restore its newest state. Call on all ranks, after `accelerator.prepare`.

    Args:
        directory: The run folder, which is created if necessary, or a URL such as "s3://bucket/run".
        accelerator: The `Accelerator`.
        **given: The prepared `model`, `optimizer` and `loader`. Optionally `scheduler`, `extras`, `rank_extras`, and the options of
            `unbroken.Run` except `total_steps`, `units` and `reduce`. See `AcceleratedRun`.

    Returns:
        The run, whose `epochs` and `batches` replace the loop's iterators.

    Raises:
        NoCheckpoint: A checkpoint is required, and none is usable.
        Refused: The accelerator uses Megatron-LM or XLA, the folder is in use, or its state does not fit the objects.
    """
    return AcceleratedRun(directory, accelerator, **given)


class _Progress:
    """The number of finished epochs, and of finished batches in the current one."""

    def __init__(self) -> None:
        self.epoch = 0
        self.batches = 0

    def state_dict(self) -> dict[str, int]:
        return {"epoch": self.epoch, "batches": self.batches}

    def load_state_dict(self, saved: Mapping[str, int]) -> None:
        self.epoch, self.batches = saved["epoch"], saved["batches"]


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
        **options: As for `unbroken.Run`, including `lose_at_most` and `resume`, but not `total_steps`, `units` or `reduce`.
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
        if (kind := accelerator.distributed_type.value) in _UNSUPPORTED:
            raise Refused(f"distributed_type {kind} is not supported: use DDP, FSDP or DeepSpeed, or see docs/engines.md")
        wrapped = keyed_parts(model, "model")
        self._accelerator = accelerator
        self._engine = self_stepping_engine(accelerator)
        self._loader = loader
        self._progress = _Progress()
        self._placed = FrameworkLoader(loader, options.get("seed") or 0, accelerator.process_index, digest_of=content_digest)
        self._evaluation = EvaluationLoaders()
        parts = Parts(
            models={key: one if kind == "FSDP" else accelerator.unwrap_model(one) for key, one in wrapped.items()},
            optimizers=keyed_parts(optimizer, "optimizer"),
            schedulers=keyed_parts(scheduler, "scheduler"),
            scaler=accelerator.scaler,
            extras={"accelerate": self._progress} | ({} if extras is None else {"own": extras}),
            rank_extras={} if rank_extras is None else rank_extras,
        )
        accumulation = accelerator.gradient_accumulation_steps
        data = OwnLoopData(
            _facts(accelerator, loader),
            accumulation * accelerator.num_processes,
            lambda: {"place": self._placed.state()} | self._evaluation.state(),
            self._placed.inexact,
            lambda saved, _: self._placed.resplit(saved["place"], self._progress.epoch, self._progress.batches),
            self._placed.mismatch,
        )
        job = Job(getattr(loader, "dataset", None))
        try:
            self._loop = OwnLoop(directory, parts=parts, data=data, wrapped=tuple(wrapped.values()), holds=self._holds, job=job, **options)
        except BaseException:  # raised again: the loader must be as it was
            self._placed.remove()
            raise
        self._track_other_loaders()
        if self._loop.may_skip:
            self._placed.tolerate_errors()
        self._streams_then = self._loop.streams.read()
        self._resumes_mid_epoch = bool(self._progress.batches)
        change = self._loop.split_change
        if change is not None:
            self._progress.batches = change.batches(self._progress.batches)
        if self._loop.is_resumed:
            self._placed.restore(self._loop.rank_state["place"], is_resplit=change is not None)
        self._rewind: Rewind | None = None
        self._is_entered = self._is_inside = self._is_in_epochs = self._is_between_epochs = False
        self._is_at_end = False
        """Whether the epoch's last update is applied, and its boundary waits for the code at the end of the epoch."""
        self._epoch = self._progress.epoch
        self._digest: str | PendingDigest = ""
        self._samples = self._seen = 0
        self._batch_index = -1

    @property
    def epoch(self) -> int:
        """The current epoch, from 0."""
        return self._epoch

    @property
    def batch_index(self) -> int:
        """The index of the current batch in its epoch. Use it instead of `enumerate`, which starts at 0 again after a restart."""
        return self._batch_index

    def epochs(self, num: int) -> Iterator[int]:
        """Yield the unfinished epochs of `range(num)`, then close the run.

        The code at the end of an epoch, such as an evaluation, belongs to its last step. It runs again if it was interrupted.
        """
        self._is_in_epochs = True
        self._track_other_loaders()
        for epoch in range(self._progress.epoch, num):
            self._epoch = epoch
            if self._loop.is_resumed and not self._is_entered:
                self._resume_epoch()
            try:
                yield epoch
            except GeneratorExit:
                self._left(sys._getframe().f_back)
                raise
            if self._is_at_end:
                self._is_at_end = False
                self._progress.epoch, self._progress.batches = epoch + 1, 0
                self._loop.boundary(last=epoch + 1 == num)
        self.close()

    def batches(self) -> Iterator[Any]:
        """Yield the unfinished batches of this epoch. A snapshot may be taken when the batch after an update is requested."""
        if self._rewind is not None:
            self._rewind.apply()
            self._rewind = None
        loader, saved = self._loader, None
        is_mid = False
        if not self._is_entered:
            saved = self._loop.rank_state["place"] if self._loop.is_resumed else None
            is_mid = self._resumes_mid_epoch
        self._seen = self._progress.batches if is_mid else 0
        if is_mid and self._engine is not None:  # `sync_gradients` follows this count, and the update may have been between two of them
            self._accelerator.step = self._seen
        self._begin_pass(saved, is_mid=is_mid)
        if hasattr(loader, "set_epoch"):
            loader.set_epoch(self._epoch)
        iterator = self._placed.iterate()
        while True:
            if not self._is_at_end:
                self._next_step()
            batch = self._fetch(iterator)
            self._placed.restore_rng()
            if is_mid:
                self._placed.catch_up(self._loop.streams, self._streams_then, saved)
                is_mid = False
            if batch is _END:
                break
            if self._loop.skips_step:
                self._skip_step(batch, iterator)
                continue
            loaded(batch)  # raises the loader's error
            with self._loop.safeguard.guard():
                self._digest, self._samples = digest_later(batch), num_samples(batch)
            self._batch_index = self._seen
            self._loop.computing()
            try:
                yield batch
            except GeneratorExit:
                self._left(sys._getframe().f_back)
                raise
        self._is_inside = not (self._is_at_end or self._loop.no_data())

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
        self._seen += 1
        share = None if loss is None else loss / self._accelerator.gradient_accumulation_steps
        self._loop.unit(self._digest, self._samples, share)
        is_update = self._accelerator.sync_gradients if self._engine is None else has_updated(self._engine)
        if not is_update:
            return False
        self._end_step()
        return True

    def close(self) -> None:
        """Commit the last update, wait until it is durable, and release the run. The end of `epochs` calls it. Idempotent."""
        self._loop.settle()  # of a finished run
        self._placed.remove()
        self._evaluation.remove()
        if self._is_at_end:  # the script has left its loop, for example to stop early
            self._is_at_end = False
            self._progress.epoch, self._progress.batches = self._epoch + 1, 0
        self._loop.boundary(last=True)
        self._loop.close()

    def _holds(self) -> Roots:
        """Return all that was prepared or registered for checkpointing. `accelerator.save_state` would save the same."""
        accelerator = self._accelerator
        prepared = {"models": accelerator._models, "optimizers": accelerator._optimizers, "registered": accelerator._custom_objects}
        prepared["schedulers"] = [getattr(one, "scheduler", one) for one in accelerator._schedulers]
        objects = {f"accelerator {kind}[{number}]": one for kind, found in prepared.items() for number, one in enumerate(found)}
        return Roots(objects, ignored_ids=self._placed.member_ids())

    def _fetch(self, batches: Iterator[Any]) -> Any:
        try:
            return next(batches, _END)
        except Exception:
            self._loop.rescue()
            raise

    def _left(self, frame: FrameType | None) -> None:
        if not is_break(frame):
            self._loop.rescue()

    def _skip_step(self, first: Any, batches: Iterator[Any]) -> None:
        """Use up the batches of one update, without yielding them."""
        dropped, state = [first], self._accelerator.gradient_state
        while len(dropped) < self._accelerator.gradient_accumulation_steps and not state.end_of_dataloader:
            dropped.append(next(batches))
            self._placed.restore_rng()
        self._seen += len(dropped)
        self._loop.drop(dropped)
        self._end_step()

    def _end_step(self) -> None:
        self._progress.epoch, self._progress.batches = self._epoch, self._seen
        self._loop.step(skipped=bool(self._accelerator.optimizer_step_was_skipped))
        self._is_inside = False
        if self._accelerator.gradient_state.end_of_dataloader:
            self._loop.save()
            self._is_at_end = self._is_in_epochs and self._loop.version > 1

    def _track_other_loaders(self) -> None:
        for number, prepared in enumerate(self._accelerator._dataloaders):
            if prepared is not self._loader:
                self._evaluation.track(f"prepared {number}", prepared)
        self._evaluation.find(self._loader)

    def _resume_epoch(self) -> None:
        """Prepare for the code at the start of the epoch, which has already run if the snapshot is of step 0 or from inside the epoch."""
        if self._resumes_mid_epoch or not self.completed:
            self._rewind = self._loop.hold()
        else:
            self._loop.streams.write(self._streams_then)
            self._evaluation.restore(self._loop.rank_state)
            self._loop.settle()
            self._is_between_epochs = True

    def _begin_pass(self, saved: Mapping[str, Any] | None, *, is_mid: bool) -> None:
        streams = self._loop.streams
        if saved is not None and not self._is_between_epochs:
            streams.write(self._streams_then)  # what the script has drawn since it opened the run counts for nothing
            self._evaluation.restore(self._loop.rank_state)
        if is_mid and saved is not None:
            self._placed.enter(self._epoch, streams, saved, self._seen)
        else:
            self._placed.begin(self._epoch, streams, saved)
        if not self._is_entered:
            self._is_entered = True
            self._loop.enter()

    def _next_step(self) -> None:
        if not self._is_inside:
            self._loop.boundary()
            self._loop.begin()
            self._is_inside = True


_END = object()


def _facts(accelerator: Any, loader: Any) -> dict[str, Any]:
    """Return the settings that determine the sample order and the batch split."""
    dataset: Any = getattr(loader, "dataset", None)
    return {
        "loader": "accelerate",
        "batch": getattr(loader, "total_batch_size", None) or 0,
        "accumulation": accelerator.gradient_accumulation_steps,
        "world_size": accelerator.num_processes,
        "num_samples": len(dataset) if hasattr(dataset, "__len__") else -1,
        "batches": len(loader) if hasattr(dataset, "__len__") else -1,
    }
