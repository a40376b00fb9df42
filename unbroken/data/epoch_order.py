"""Finish an epoch with another batch size, number of processes or number of samples, starting at
its first unused sample.

The standard samplers of PyTorch, Accelerate and Lightning all deal consecutive batches from one
order of the dataset: `range(n)`, or a `torch.randperm(n)`. Each snapshot records how to draw that
order again. After a change of the split, the rest of the epoch is dealt from it, even if the script
now uses another of these samplers. The next epoch comes from the script's sampler again.

If the dataset's length has changed, the remaining indices keep their order, and new ones follow.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import count
from typing import Any

import torch
from torch.utils.data import BatchSampler, DistributedSampler, RandomSampler, SequentialSampler

from unbroken.data.kept_batch import DealtBatchSampler

Record = Mapping[str, Any]
"""Describes an epoch's order. Its keys:

    epoch, size    the epoch's number, and the dataset's length when the order was drawn
    global_batch   the samples in one batch of all ranks
    generator      the state from which the order is drawn, or None without shuffling
    shift          after a change of the split, batch n starts at `n * global_batch + shift`
    dealt          the dataset's length now, if it has changed

If the order is unknown, a change of the split records only the "epoch", and under "partly_used" the
result of `SplitChange.partly_used`.
"""


@dataclass(frozen=True)
class Dealer:
    """How a standard batch sampler divides an epoch among `ranks` data-parallel ranks.

    `batch` is the size per rank. With `fills_batches` (Accelerate), a rank takes consecutive
    samples and its last batch is padded to full size. Otherwise, the ranks take samples in turn.
    """

    sampler: Any
    batch: int
    drop_last: bool
    ranks: int = 1
    rank: int = 0
    fills_batches: bool = False

    @classmethod
    def of(cls, batches: Any) -> Dealer | None:
        """Describe a batch sampler, or return None if its order is unknown.

        A subclass may have any order.
        """
        if isinstance(batches, DealtBatchSampler):
            present = cls.of(batches._inner)
            return None if present is None else replace(present, ranks=batches.kept.plan.ranks)
        if _is_accelerates(batches, "BatchSamplerShard"):
            whole, ranks = cls.of(batches.batch_sampler), batches.num_processes
            if whole is None or whole.ranks > 1 or not batches.even_batches:
                return None
            batch = whole.batch // ranks if batches.split_batches else whole.batch
            return replace(
                whole, batch=batch, ranks=ranks, rank=batches.process_index, fills_batches=True
            )
        if type(batches) is not BatchSampler:
            return None
        sampler: Any = batches.sampler
        dealer = cls(sampler, batches.batch_size, batches.drop_last)
        if type(sampler) is DistributedSampler:
            return replace(dealer, ranks=sampler.num_replicas, rank=sampler.rank)
        if type(sampler) is RandomSampler or _is_accelerates(sampler, "SeedableRandomSampler"):
            is_on_host = sampler.generator is None or sampler.generator.device.type == "cpu"
            return (
                dealer
                if is_on_host and not sampler.replacement and sampler.num_samples == dealer.size
                else None
            )
        return dealer if type(sampler) is SequentialSampler else None

    @property
    def size(self) -> int:
        """The number of samples in the dataset."""
        return len(
            self.sampler.dataset if hasattr(self.sampler, "dataset") else self.sampler.data_source
        )

    @property
    def global_batch(self) -> int:
        """The number of samples in one batch of all ranks."""
        return self.batch * self.ranks

    def record(self, epoch: int) -> Record:
        """Describe the order that the sampler is about to draw. Changes no generator."""
        return {
            "epoch": epoch,
            "size": self.size,
            "global_batch": self.global_batch,
            "generator": self._generator_state(),
        }

    def convert(self, record: Record, done: int) -> tuple[Record, int]:
        """Convert a record and its number of finished batches to this dealer's split.

        Say that 3 batches of 10 have used 30 of 100 samples. In batches of 20, the other 70 need 4
        of the epoch's 5. So 1 batch counts as done, and a "shift" of 10 starts the next one at 30.
        """
        used = done * record["global_batch"] + record.get("shift", 0)
        if self.size != size_of(record):
            is_finished = used >= size_of(record)
            still_exists = _order(record, size_of(record))[:used] < self.size
            used = self.size if is_finished else int(still_exists.sum())
            record = {**record, "dealt": self.size}
        used = min(used, self.size)
        done = self._num_batches(self.size) - self._num_batches(self.size - used)
        return {
            **record,
            "global_batch": self.global_batch,
            "shift": used - done * self.global_batch,
        }, done

    def batches(self, record: Record) -> Iterator[list[int]]:
        """Yield this rank's batches of a converted record, without end. The caller counts them.

        The last one is padded or cut by the sampler's own rule.
        """
        size = self.size
        order = _order(record, size)
        for start in count(record["shift"], self.global_batch):
            if self.fills_batches:
                positions = self.rank * self.batch + torch.arange(self.batch)
            else:
                positions = self.rank + self.ranks * torch.arange(
                    min(self.batch, max(self._per_rank(size - start), 1))
                )
            yield order[(start + positions) % size].tolist()

    def batches_of(self, record: Record, ranks: Sequence[int]) -> list[Iterator[list[int]]]:
        """Like `batches`, for each of these ranks."""
        return [replace(self, rank=rank).batches(record) for rank in ranks]

    def _per_rank(self, samples: int) -> int:
        drops = self.drop_last if self.fills_batches else getattr(self.sampler, "drop_last", False)
        return samples // self.ranks if drops else -(-samples // self.ranks)

    def _num_batches(self, samples: int) -> int:
        return (
            self._per_rank(samples) // self.batch
            if self.drop_last
            else -(-self._per_rank(samples) // self.batch)
        )

    def _generator_state(self) -> torch.Tensor | None:
        sampler = self.sampler
        if isinstance(sampler, SequentialSampler) or not getattr(sampler, "shuffle", True):
            return None
        if isinstance(sampler, DistributedSampler):
            seed = sampler.seed + sampler.epoch
        elif hasattr(sampler, "initial_seed"):
            seed = sampler.initial_seed + sampler.epoch
        elif isinstance(sampler.generator, torch.Generator):
            return sampler.generator.get_state()
        else:  # RandomSampler draws a seed from the global generator
            seed = int(
                torch.empty((), dtype=torch.int64, device="cpu").random_(
                    generator=torch.default_generator.clone_state()
                )
            )
        return torch.Generator().manual_seed(seed).get_state()


def without_used(batches: Iterator[Any], record: Record) -> Iterator[Any]:
    """Drop the samples already trained on from the batch in which a converted epoch continues.

    If 1/2 of a batch of 8 was used, its last 4 samples remain. If the used fraction is not a whole
    number of samples, the batch stays whole.
    """
    partial_number, numerator, denominator = record["partly_used"]
    for number, batch in enumerate(batches):
        num_used, rest = divmod(len(batch) * numerator, denominator)
        yield batch[num_used:] if number == partial_number and not rest else batch


def size_of(record: Record) -> int:
    """Return the number of samples from which a record's batches are dealt."""
    return int(record.get("dealt", record["size"]))


def _order(record: Record, size: int) -> torch.Tensor:
    first_size, state = record["size"], record["generator"]
    if state is None:
        return torch.arange(size)
    drawn = torch.randperm(first_size, generator=torch.Generator().set_state(state))
    if size <= first_size:
        return drawn[drawn < size]
    return torch.cat([drawn, torch.arange(first_size, size)])


def _is_accelerates(value: Any, name: str) -> bool:
    return type(value).__name__ == name and type(value).__module__.startswith("accelerate.")
