"""Keep a Lightning Trainer's global batch when a run continues on another number of ranks.

Suppose that a run was *planned* for 4 ranks with accumulation 2, and restarts on 2. Each step's 8
micro-batches are then *dealt* to those ranks, which compute 4 each. Settings that count batches,
such as `val_check_interval`, must still mean the same steps. See `data/kept_batch.py`.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from unbroken.data.batch_size import length_of
from unbroken.data.kept_batch import DealtBatchSampler, KeptBatch, StepSplit
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.state.deepspeed.engine import is_engine


class LightningBatch:
    """Adapts the accumulation, the training loader and the intervals that count batches, until
    `patches` is closed.

    Attributes:
        kept: How the present ranks compute the planned steps, or None if they cannot.
        dealt: The training loader's sampler, if the batches are dealt.
        has_plan: Whether this start continues the plan of an existing run.
    """

    def __init__(self, trainer: Any, patches: ExitStack) -> None:
        self.kept: KeptBatch | None = None
        self.dealt: DealtBatchSampler | None = None
        self.has_plan = False
        self._trainer = trainer
        self._loop = trainer.fit_loop.epoch_loop
        self._patches = patches

    def adapt(self, loader: Any, find_plan: Callable[[StepSplit], StepSplit | None]) -> None:
        """Call on all ranks when the first loader has been created, before Lightning derives the
        number of steps from it.
        """
        trainer = self._trainer
        is_scheduled = any(
            hasattr(callback, "get_accumulate_grad_batches") for callback in trainer.callbacks
        )
        if is_scheduled or not trainer.lightning_module.automatic_optimization:
            return
        ranks = (trainer.distributed_sampler_kwargs or {}).get("num_replicas", 1)
        given = StepSplit(
            getattr(loader, "batch_size", None) or 0, trainer.accumulate_grad_batches, ranks
        )
        stored = find_plan(given)
        kept = KeptBatch.choose(stored, given)
        kept = self.kept = replace(kept, can_deal=self._can_deal(loader, kept))
        self.has_plan = kept.plan == stored
        if not kept.is_resized:
            return

        self._patch(trainer, accumulate_grad_batches=kept.accumulation)
        optimization = self._loop.automatic_optimization
        self._patch(
            optimization,
            _training_step=partial(self._training_step, optimization._training_step, kept),
        )
        self._patch(
            self._loop,
            _update_learning_rates=partial(
                self._update_learning_rates, self._loop._update_learning_rates, kept
            ),
        )
        if kept.can_deal:
            self._deal(loader, kept)
        else:
            self._scale_intervals(loader, kept)
        if trainer.strategy.handles_gradient_accumulation:
            _accumulate_in_deepspeed(trainer, kept.accumulation)

    @property
    def weight(self) -> float:
        """The factor on the current batch's loss, which Lightning has divided by the present
        accumulation.
        """
        if self.dealt is None:
            return 1.0
        kept = self.dealt.kept
        return self.dealt.weight(self._loop.batch_idx) * kept.accumulation / kept.plan.accumulation

    def _patch(self, owner: Any, **replacements: Any) -> None:
        self._patches.enter_context(Patch(declared.LIGHTNING_BATCH, owner, **replacements))

    def _can_deal(self, loader: Any, kept: KeptBatch) -> bool:
        trainer = self._trainer
        if trainer.reload_dataloaders_every_n_epochs:  # the next loader may be of any kind
            return False
        if not isinstance(loader, DataLoader) or type(loader.batch_sampler) is not BatchSampler:
            return False
        sampler: Any = loader.batch_sampler.sampler
        is_lightnings = (
            type(sampler).__name__ == "DistributedSamplerWrapper"
            and "lightning" in type(sampler).__module__
        )
        if (
            not (is_lightnings or type(sampler) is DistributedSampler)
            or sampler.num_replicas != kept.ranks
        ):
            return False
        # DeepSpeed completes an epoch's last step with batches of the next one.
        has_short_step = self._planned_length(loader.batch_sampler, kept) % kept.plan.accumulation
        return not (has_short_step and trainer.strategy.handles_gradient_accumulation)

    def _planned_length(self, batches: Any, kept: KeptBatch) -> int:
        whole = len(_planned_batches(batches, kept, 0))
        return min(whole, _count(self._trainer.limit_train_batches, whole))

    def _deal(self, loader: Any, kept: KeptBatch) -> None:
        """Give the loader a sampler that deals, and validate after the same planned batches."""
        trainer = self._trainer
        batches = loader.batch_sampler
        length = self._planned_length(batches, kept)
        self.dealt = DealtBatchSampler(
            batches, kept, batches.sampler.rank, length, partial(_draw, batches, kept)
        )
        self._patch(loader, batch_sampler=self.dealt)
        self._patch(trainer, limit_train_batches=1.0)
        trainer.fit_loop._combined_loader.limits = [len(self.dealt)]
        if getattr(trainer, "_val_check_time_interval", None) is None:
            interval = _count(trainer.val_check_interval, length)
            self._patch(trainer, val_check_interval=1.0)
            self._patch(
                self._loop,
                _should_check_val_fx=partial(
                    self._validates, self._loop._should_check_val_fx, self.dealt, interval
                ),
            )

    def _scale_intervals(self, loader: Any, kept: KeptBatch) -> None:
        """For a loader that cannot deal, scale the settings that count batches."""
        trainer = self._trainer
        for name in ("limit_train_batches", "val_check_interval"):
            if isinstance(value := getattr(trainer, name, None), int):
                self._patch(
                    trainer, **{name: max(value * kept.accumulation // kept.plan.accumulation, 1)}
                )
        if isinstance(limit := trainer.limit_train_batches, int):
            length = length_of(loader)
            trainer.fit_loop._combined_loader.limits = [limit if length < 0 else min(limit, length)]

    def _planned(self, kept: KeptBatch, done: int) -> int:
        """Convert a number of this epoch's batches to that of a planned rank."""
        step, rest = divmod(done, kept.accumulation)
        if self.dealt is None:
            return done * kept.plan.accumulation // kept.accumulation
        before = min(step * kept.plan.accumulation, self.dealt.planned_length)
        return before + rest * self.dealt.planned_accumulation(step) // kept.accumulation

    # -- in place of Lightning's own ---------------------------------------------------------------

    def _training_step(self, training_step: Callable[..., Any], kept: KeptBatch, *args: Any) -> Any:
        result = training_step(*args)
        factor = self.weight
        # DeepSpeed divides by the accumulation a second time.
        if self._trainer.strategy.handles_gradient_accumulation:
            factor *= kept.accumulation / kept.plan.accumulation
        if result.closure_loss is not None:
            result.closure_loss = result.closure_loss * factor
        return result

    def _update_learning_rates(
        self, update: Callable[..., None], kept: KeptBatch, *args: Any, **given: Any
    ) -> None:
        """Step the schedulers with the planned batch count, which their `frequency` refers to."""
        current = self._loop.batch_progress.current
        with Patch(declared.LIGHTNING_BATCH, current, ready=self._planned(kept, current.ready)):
            update(*args, **given)

    def _validates(
        self, validates: Callable[..., bool], dealt: DealtBatchSampler, interval: int, *args: Any
    ) -> bool:
        """Return True if Lightning would validate after any of the planned batches that the last
        batch stands for.
        """
        progress = self._loop.batch_progress
        first = self._planned(dealt.kept, progress.current.ready - 1) + 1
        last = self._planned(dealt.kept, progress.current.ready)
        for done in range(first, last + 1):
            with (
                Patch(declared.LIGHTNING_BATCH, self._trainer, val_check_batch=interval),
                Patch(declared.LIGHTNING_BATCH, progress.current, ready=done),
                Patch(
                    declared.LIGHTNING_BATCH,
                    progress.total,
                    ready=self._trainer.current_epoch * dealt.planned_length + done,
                ),
            ):
                if validates(*args):
                    return True
        return False


def _count(value: float, length: int) -> int:
    """Convert a setting to a number of batches. To Lightning, a float is a fraction of `length`."""
    return value if isinstance(value, int) else max(int(length * value), 1)


def _planned_batches(batches: Any, kept: KeptBatch, rank: int) -> BatchSampler:
    """Return a planned rank's batches, as positions in the epoch's order."""
    sampler = batches.sampler
    positions = DistributedSampler[int](
        sampler.dataset, kept.plan.ranks, rank, shuffle=False, drop_last=sampler.drop_last
    )
    return BatchSampler(positions, batches.batch_size, batches.drop_last)


def _draw(batches: Any, kept: KeptBatch, ranks: Sequence[int]) -> list[Iterable[Any]]:
    whole = copy.copy(batches.sampler)
    size = len(whole.dataset)
    vars(whole).update(num_replicas=1, rank=0, num_samples=size, total_size=size)
    order = list(whole)
    return [
        ([order[position] for position in batch] for batch in _planned_batches(batches, kept, rank))
        for rank in ranks
    ]


def _accumulate_in_deepspeed(trainer: Any, accumulation: int) -> None:
    """Set the accumulation in DeepSpeed's engine, or in its config if there is no engine yet.

    The engine exists by now, unless `configure_optimizers` has asked for the number of steps.
    """
    engine = trainer.model
    if is_engine(engine):
        engine.set_train_batch_size(
            accumulation * engine.train_micro_batch_size_per_gpu() * engine.dp_world_size
        )
        engine.optimizer.gradient_accumulation_steps = accumulation
    elif "gradient_accumulation_steps" in trainer.strategy.config:
        trainer.strategy.config["gradient_accumulation_steps"] = accumulation
