"""Keep a Hugging Face Trainer's global batch when a run continues on another number of ranks.

Suppose that a run was *planned* for 4 ranks with accumulation 2, and restarts on 3. Each step's 8
micro-batches are then *dealt* to those ranks, which compute 3 each. The ninth is a *filler* of
weight 0. `data/kept_batch.py` has the part that all trainers share.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from itertools import islice
from typing import Any

import torch
from torch.utils.data import IterableDataset

from unbroken.core.interpreter.floors import installed, numbers
from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.data.kept_batch import DealtBatchSampler, KeptBatch, StepSplit
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch

_DEALS_FROM = (4, 56)
"""Earlier versions of transformers scale the loss and end an epoch in several other ways."""


class TrainerBatch:
    """Adapts the loader and the accumulation of the coming `train()` call, before it derives its
    schedule from them.

    Attributes:
        kept: How the present ranks compute the planned steps, or None if they cannot.
        dealt: The training loader's sampler, if the batches are dealt.
    """

    def __init__(self, trainer: Any) -> None:
        self.kept: KeptBatch | None = None
        self.dealt: DealtBatchSampler | None = None
        self._trainer = trainer
        self._patches = ExitStack()
        self._hook = ExitStack()
        self._number = 0
        """The position of the next batch in its epoch."""
        self._num_items: list[Any] = []

    def install(self, find_plan: Callable[[StepSplit], StepSplit | None]) -> None:
        """Call on all ranks before `train()` creates its loader."""
        trainer = self._trainer
        # TRL's online trainers compare completions across the ranks.
        if hasattr(trainer.args, "num_generations") or trainer.args.n_gpu > 1:
            return
        # A subclass may have changed what this reads. Its job then runs as it would without us
        # (I23).
        given = OptionalPart("keeping the global batch").call(self._given)
        if given is None:
            return
        if trainer.accelerator.split_batches:
            self.kept = KeptBatch(given, given.ranks, is_global=True)
            return
        self._stored = find_plan(given)
        self._create_loader = trainer.get_train_dataloader
        self._hook.enter_context(
            Patch(declared.TRAINER_LOOP, trainer, get_train_dataloader=self._get_train_dataloader)
        )

    def begin(self) -> None:
        """Call when training begins.

        Later loaders, such as one for an evaluation on the training data, stay as they are.
        """
        self._hook.close()

    def close(self) -> None:
        """Leave the Trainer as it was. Idempotent."""
        self._hook.close()
        self._patches.close()
        self.kept = None
        self.dealt = None

    @property
    def is_filler(self) -> bool:
        """Whether the next batch has no weight."""
        return self.dealt is not None and not self.dealt.weight(self._number)

    def fetch(
        self,
        get_batch_samples: Callable[[Any, int], Any],
        source: Iterator[Any],
        count: int,
        step: int,
    ) -> Any:
        """Fetch this step of an epoch, and count its tokens as the planned ranks would have."""
        if self.dealt is None:
            return get_batch_samples(source, count)
        self._number = step * self.dealt.kept.accumulation
        with Patch(declared.TRAINER_BATCH, self._trainer.args, average_tokens_across_devices=False):
            fetched = [get_batch_samples(iter([batch]), 1) for batch in islice(source, count)]
        self._num_items = [num_items for _, num_items in fetched]
        if self._num_items[0] is not None:
            self._num_items = self._add_items(self.dealt, step)
        return [batch for (batch,), _ in fetched], self._num_items[0]

    def train(
        self, training_step: Callable[..., Any], model: Any, inputs: Any, *args: Any, **given: Any
    ) -> Any:
        """Compute a batch's loss with the numbers that its planned rank had, and weigh it.

        Any scaling in a subclass then stays right.
        """
        dealt = self.dealt
        if dealt is None:
            return training_step(model, inputs, *args, **given)
        trainer = self._trainer
        accelerator = trainer.accelerator
        backward = accelerator.backward
        plan = dealt.kept.plan
        step, index = divmod(self._number, dealt.kept.accumulation)
        weight = dealt.weight(self._number)
        self._number += 1
        with (
            Patch(
                declared.TRAINER_BATCH,
                trainer,
                current_gradient_accumulation_steps=dealt.planned_accumulation(step),
            ),
            Patch(
                declared.TRAINER_BATCH, trainer.args, gradient_accumulation_steps=plan.accumulation
            ),
            Patch(
                declared.TRAINER_BATCH,
                type(accelerator),
                num_processes=accelerator.num_processes * plan.ranks // dealt.kept.ranks,
            ),
            Patch(
                declared.TRAINER_BATCH,
                accelerator,
                backward=lambda loss, **options: backward(loss * weight, **options),
            ),
        ):
            return training_step(model, inputs, self._num_items[index]) * weight

    def _add_items(self, dealt: DealtBatchSampler, step: int) -> list[Any]:
        """Return each batch's `num_items_in_batch`: the sum over its planned rank, or over all of
        them.
        """
        args = self._trainer.args
        num_groups = 1 if args.average_tokens_across_devices else dealt.kept.plan.ranks
        groups = [rank % num_groups for rank in dealt.planned_ranks(step)]
        totals = torch.as_tensor(self._num_items[0], device=args.device).new_zeros(num_groups)
        for group, num_items in zip(groups, self._num_items, strict=False):
            totals[group] += num_items
        if args.world_size > 1:
            torch.distributed.all_reduce(totals)
        # Tensor-parallel ranks have counted the same batches, so divide by their number.
        if not args.average_tokens_across_devices:
            totals = totals / (args.world_size // dealt.kept.ranks)
        num_fillers = len(self._num_items) - len(groups)
        return [totals[group] for group in groups] + [totals.max()] * num_fillers

    def _given(self) -> StepSplit:
        """Return the batch size, accumulation and data-parallel ranks that the script has."""
        trainer = self._trainer
        batch = trainer._train_batch_size
        accumulation = trainer.args.gradient_accumulation_steps
        if not hasattr(trainer, "get_total_train_batch_size"):
            return StepSplit(batch, accumulation, trainer.args.world_size)
        return StepSplit(
            batch,
            accumulation,
            max(trainer.get_total_train_batch_size(trainer.args) // (batch * accumulation), 1),
        )

    def _get_train_dataloader(self, *args: Any, **named: Any) -> Any:
        """Create the training loader. On other ranks than planned, deal its batches if possible."""
        self._patches.close()
        self.dealt = None
        given = self._given()
        plan = KeptBatch.choose(self._stored, given).plan
        # The accumulation decides the sample order under `group_by_length`, so use the planned one.
        with Patch(
            declared.TRAINER_LOOP,
            self._trainer.args,
            gradient_accumulation_steps=plan.accumulation,
        ):
            loader = self._create_loader(*args, **named)
        can_deal = OptionalPart("keeping each step's samples").call(
            lambda: self._can_deal(loader, given.ranks)
        )
        kept = self.kept = KeptBatch(plan, given.ranks, bool(can_deal))
        if not kept.is_resized:
            return loader
        self._accumulate(kept)
        if not kept.can_deal:  # its sampler may need the true accumulation
            return self._create_loader(*args, **named)
        self.dealt = _dealt(loader.batch_sampler, kept)
        self._patches.enter_context(
            Patch(declared.TRAINER_BATCH, loader.base_dataloader, batch_sampler=self.dealt)
        )
        return loader

    def _can_deal(self, loader: Any, ranks: int) -> bool:
        """Return True if Accelerate deals the batches of one sampler to the ranks."""
        # Import Accelerate only after its version has been checked.
        from accelerate.data_loader import BatchSamplerShard, DataLoaderShard

        trainer = self._trainer
        version = installed("transformers")
        if version is not None and numbers(version) < _DEALS_FROM:
            return False
        if (
            type(loader) is not DataLoaderShard
            or isinstance(loader.dataset, IterableDataset)
            or loader.use_stateful_dataloader
        ):
            return False
        # Under sequence parallelism, another loader will wrap this one.
        splits_sequences = hasattr(trainer, "get_sp_size") and trainer.get_sp_size() > 1
        if splits_sequences or not trainer.accelerator.even_batches:
            return False
        batches = loader.batch_sampler
        if type(batches) is BatchSamplerShard:
            return bool(batches.num_processes == ranks and batches.batch_size)
        return ranks == 1 and bool(getattr(batches, "batch_size", None))

    def _accumulate(self, kept: KeptBatch) -> None:
        """Give the Trainer, FSDP and DeepSpeed the accumulation that keeps the global batch."""
        trainer = self._trainer
        accelerator = trainer.accelerator
        self._patches.enter_context(
            Patch(
                declared.TRAINER_BATCH, trainer.args, gradient_accumulation_steps=kept.accumulation
            )
        )
        if kept.plan.accumulation == 1 and _can_accumulate_shards(accelerator):
            # Under `no_sync`, each rank would hold all gradients, for which the plan has no room.
            state = accelerator.gradient_state
            options = state.plugin_kwargs | {"sync_each_batch": True}
            self._patches.enter_context(Patch(declared.TRAINER_BATCH, state, plugin_kwargs=options))
        if not trainer.is_deepspeed_enabled:
            return
        config = accelerator.state.deepspeed_plugin.hf_ds_config
        sizes = {
            "gradient_accumulation_steps": kept.accumulation,
            "train_batch_size": kept.plan.batch * kept.accumulation * kept.ranks,
        }
        self._patches.callback(
            config.config.update, {name: config.config.get(name, "auto") for name in sizes}
        )
        config.config.update(sizes)
        # A file that gives `train_batch_size` as a number has the planned one.
        config.mismatches = [
            text for text in config.mismatches if "ds train_batch_size=" not in text
        ]


def _can_accumulate_shards(accelerator: Any) -> bool:
    """Return True if FSDP can add up gradients that are reduced after each micro-batch.

    With CPU offloading, FSDP1 replaces a reduced gradient instead of adding to it.
    """
    plugin = getattr(accelerator.state, "fsdp_plugin", None)
    return plugin is not None and not getattr(plugin.cpu_offload, "offload_params", False)


class _Drawn:
    """An epoch of a batch sampler, for several shards to read."""

    def __init__(self, batches: Any) -> None:
        self.batch_size = batches.batch_size
        self.drop_last = getattr(batches, "drop_last", False)
        # A sampler may count its epochs after its last batch.
        self._batches = list(islice(batches, len(batches) + 1))

    def __iter__(self) -> Iterator[list[Any]]:
        return map(list, self._batches)  # a shard pads the last one in place


def _dealt(shard: Any, kept: KeptBatch) -> DealtBatchSampler:
    """Return a sampler that deals the batches which Accelerate would give the planned ranks."""
    from accelerate.data_loader import BatchSamplerShard

    if type(shard) is not BatchSamplerShard:
        shard = BatchSamplerShard(shard)

    def planned(batches: Any, rank: int) -> Any:
        return (
            batches if kept.plan.ranks == 1 else BatchSamplerShard(batches, kept.plan.ranks, rank)
        )

    def draw(ranks: Sequence[int]) -> list[Iterable[Any]]:
        drawn = _Drawn(shard.batch_sampler)
        return [planned(drawn, rank) for rank in ranks]

    return DealtBatchSampler(
        shard, kept, shard.process_index, len(planned(shard.batch_sampler, 0)), draw
    )
