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
from collections.abc import Iterator, Mapping
from typing import Any, Unpack

import torch

from unbroken.core.errors import Refused
from unbroken.data.foreign import num_samples
from unbroken.data.positioned import PositionedLoader
from unbroken.integrations.versions import require
from unbroken.state.rewind import Rewind
from unbroken.state.training_state import Parts, keyed_parts
from unbroken.training.config import Options
from unbroken.training.own_loop import OwnLoop, OwnLoopData, content_digest

VERSIONS = (1, 10), (2,)
"""The supported accelerate versions: inclusive minimum and exclusive maximum."""

require("accelerate", *VERSIONS, extra="hf")

from accelerate import skip_first_batches  # noqa: E402  (not before its version is known to fit)

__all__ = ["AcceleratedRun", "follow"]

_UNSUPPORTED = {"DEEPSPEED", "MEGATRON_LM", "XLA"}


def follow(directory: str | os.PathLike[str], accelerator: Any, **given: Any) -> AcceleratedRun:
    """Open a run for an Accelerate loop, and restore its newest state. Call on all ranks, after `accelerator.prepare`.

    Args:
        directory: The run folder, which is created if necessary, or a URL such as "s3://bucket/run".
        accelerator: The `Accelerator`.
        **given: The prepared `model`, `optimizer` and `loader`. Optionally `scheduler`, `extras`, and the options of `unbroken.Run` except
            `total_steps`, `units` and `reduce`. See `AcceleratedRun`.

    Returns:
        The run, whose `epochs` and `batches` replace the loop's iterators.

    Raises:
        NoCheckpoint: A checkpoint is required, and none is usable.
        Refused: The accelerator uses DeepSpeed, Megatron-LM or XLA, the folder is in use, or its state does not fit the objects.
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


class AcceleratedRun:
    """An Accelerate loop that resumes at the same batch with the same RNG state.

    Args:
        directory: The run folder.
        accelerator: The `Accelerator`.
        model: The model from `accelerator.prepare`, or a list or dict of models.
        optimizer: The prepared optimizer, or a list or dict.
        scheduler: The prepared scheduler, or a list or dict.
        loader: The prepared training loader.
        extras: Other state by name.
        **options: As for `unbroken.Run`, including `lose_at_most` and `resume`, but not `total_steps`, `units` or `reduce`. `seed` (default
            0) seeds the random numbers drawn while loading data.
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
        **options: Unpack[Options],
    ) -> None:
        if (kind := accelerator.distributed_type.value) in _UNSUPPORTED:
            raise Refused(f"distributed_type {kind} is not supported: use DDP or FSDP, or see docs/engines.md")
        wrapped = keyed_parts(model, "model")
        self._accelerator = accelerator
        self._loader = loader
        self._progress = _Progress()
        self._placed = PositionedLoader(loader, options.get("seed") or 0, accelerator.process_index)
        parts = Parts(
            models={key: one if kind == "FSDP" else accelerator.unwrap_model(one) for key, one in wrapped.items()},
            optimizers=keyed_parts(optimizer, "optimizer"),
            schedulers=keyed_parts(scheduler, "scheduler"),
            scaler=accelerator.scaler,
            extras={"accelerate": self._progress} | ({} if extras is None else {"own": extras}),
        )
        accumulation = accelerator.gradient_accumulation_steps
        data = OwnLoopData(
            _facts(accelerator, loader),
            accumulation * accelerator.num_processes,
            lambda: {"place": self._placed.state()},
            self._placed.inexact,
            lambda saved, _: self._placed.resplit(saved["place"], self._progress.epoch, self._progress.batches),
            self._placed.mismatch,
        )
        try:
            self._own_loop = OwnLoop(directory, parts=parts, data=data, wrapped=tuple(wrapped.values()), **options)
        except BaseException:  # raised again: the loader must be as it was
            self._placed.remove()
            raise
        self._streams_then = self._own_loop.streams.read()
        self._resumes_mid_epoch = bool(self._progress.batches)
        change = self._own_loop.split_change
        if change is not None:
            self._progress.batches = change.batches(self._progress.batches)
        if self._own_loop.is_resumed:
            self._placed.restore(self._own_loop.rank_state["place"], is_resplit=change is not None)
        self._rewind: Rewind | None = None
        self._is_entered = self._is_inside = False
        self._epoch = self._progress.epoch
        self._digest, self._samples, self._seen = "", 0, 0

    @property
    def completed(self) -> int:
        """The number of optimizer steps since the run was created."""
        return self._own_loop.completed

    @property
    def loss(self) -> float:
        """The last update's loss, averaged over the ranks. NaN if `step` was given none."""
        return self._own_loop.loss

    def epochs(self, num: int) -> Iterator[int]:
        """Yield the unfinished epochs of `range(num)`, then close the run.

        After a restart, code that follows `batches`, such as an evaluation, runs again if it was interrupted or belongs to the last epoch.
        """
        for epoch in range(self._progress.epoch, num):
            self._epoch = epoch
            if self._own_loop.is_resumed and not self._is_entered:  # every snapshot, even step 0, follows its epoch's opening code
                self._rewind = self._own_loop.hold()
            yield epoch
        self.close()

    def batches(self) -> Iterator[Any]:
        """Yield the unfinished batches of this epoch. A snapshot may be taken when the batch after an update is requested."""
        if self._rewind is not None:
            self._rewind.apply()
            self._rewind = None
        loader, saved = self._loader, None
        is_mid = False
        if not self._is_entered:
            saved = self._own_loop.rank_state["place"] if self._own_loop.is_resumed else None
            is_mid = self._resumes_mid_epoch
        self._begin_pass(saved, is_mid=is_mid)
        self._seen = self._progress.batches if is_mid else 0
        if is_mid:
            loader = skip_first_batches(loader, self._seen)
        if hasattr(loader, "set_epoch"):
            loader.set_epoch(self._epoch)
        iterator = iter(loader)
        while True:
            self._next_step()
            batch = next(iterator, _END)
            self._placed.put_back()
            if is_mid:
                self._placed.catch_up(self._own_loop.streams, self._streams_then, saved)
                is_mid = False
            if batch is _END:
                break
            self._digest, self._samples = content_digest(batch), num_samples(batch)
            self._own_loop.computing()
            yield batch
        self._is_inside = not self._own_loop.no_data()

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
        self._own_loop.unit(self._digest, self._samples, share)
        if not self._accelerator.sync_gradients:
            return False
        self._progress.epoch, self._progress.batches = self._epoch, self._seen
        self._own_loop.step(skipped=bool(self._accelerator.optimizer_step_was_skipped))
        self._is_inside = False
        if self._accelerator.gradient_state.end_of_dataloader:
            self._own_loop.save()  # before an evaluation, which a restart repeats, advances the RNGs
        return True

    def log(self, **metrics: Any) -> None:
        """Log metrics for the update just applied, like `Run.log`."""
        self._own_loop.log(metrics)

    def save(self, *, milestone: bool = False) -> None:
        """Take a snapshot at the coming boundary; a milestone is never pruned."""
        self._own_loop.save(milestone=milestone)

    def close(self) -> None:
        """Commit the last update, wait until it is durable, and release the run. The end of `epochs` calls it. Idempotent."""
        self._placed.remove()
        self._own_loop.boundary(last=True)
        self._own_loop.close()

    def _begin_pass(self, saved: Mapping[str, Any] | None, *, is_mid: bool) -> None:
        streams = self._own_loop.streams
        if saved is not None:
            streams.write(self._streams_then)  # what the script has drawn since it opened the run counts for nothing
        if is_mid and saved is not None:
            self._placed.enter(self._epoch, streams, saved)
        else:
            self._placed.begin(self._epoch, streams, saved)
        if not self._is_entered:
            self._is_entered = True
            self._own_loop.enter()

    def _next_step(self) -> None:
        if not self._is_inside:
            self._own_loop.boundary()
            self._own_loop.begin()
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
