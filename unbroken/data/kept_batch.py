"""Keep each step's samples and their weights on another number of ranks.

A run records how its steps are split: its *plan*. On another number of ranks, a trainer gets
another gradient accumulation. For example, a plan of 4 ranks with 2 micro-batches each becomes 4
micro-batches each on 2 ranks. A *planned rank* is one of the original 4.

If the loader's sampler can stand in for other ranks, the planned micro-batches are *dealt* to the
present ranks. The shares may be uneven: 3 ranks get 2, 3 and 3. All ranks must still make the same
collectives, so a smaller share is filled with a repeated micro-batch of weight 0. Cutting the
micro-batches differently would need no fillers, but would change the memory, the shapes and any
loss that is not a mean over samples.

Any other loader divides the data itself. It keeps its global batch only if that divides, so the
launcher prefers such sizes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Annotated, Any

from msgspec import Meta, Struct
from torch.utils.data import BatchSampler

from unbroken.core.readable.amounts import counted
from unbroken.data.sampler_wrapper import SamplerWrapper

KEPT_BATCH = "kept_batch"
"""The key of the plan in a run's options, and in a rank's state once it has changed.

Without the option, each rank keeps its batch.
"""

Draw = Callable[[Sequence[int]], Sequence[Iterable[Any]]]
"""Draws an epoch's order once, and returns the batches of these planned ranks."""


class StepSplit(Struct, frozen=True):
    """The samples of a micro-batch (0 if unknown), a rank's micro-batches in a step, and the number
    of data-parallel ranks.
    """

    batch: Annotated[int, Meta(ge=0)]
    accumulation: Annotated[int, Meta(ge=1)]
    ranks: Annotated[int, Meta(ge=1)]

    @property
    def num_batches(self) -> int:
        """The micro-batches of a step, over all ranks."""
        return self.accumulation * self.ranks


@dataclass(frozen=True)
class KeptBatch:
    """How `ranks` data-parallel ranks compute the steps of `plan`.

    Attributes:
        can_deal: Whether the loader can yield the batches of other ranks.
        required_sizes: The only world sizes at which the stack starts, if it has such a limit.
        is_global: Whether the loader's batch size is that of all ranks together, so that there is
            nothing to adapt.
    """

    plan: StepSplit
    ranks: int
    can_deal: bool = False
    required_sizes: tuple[int, ...] = ()
    is_global: bool = False

    @classmethod
    def choose(cls, stored: StepSplit | None, given: StepSplit) -> KeptBatch:
        """Keep the run's `stored` plan, or make the script's `given` split the new plan.

        The script's split wins if it has another batch size or another accumulation on purpose, or
        if it already has the plan's number of micro-batches in a step.
        """
        if stored is None or stored.batch != given.batch or stored.num_batches == given.num_batches:
            return cls(given, given.ranks)
        # Many scripts derive their accumulation from the world size, which is no new plan.
        derived = stored.num_batches // given.ranks
        is_same_job = given.accumulation in (stored.accumulation, derived)
        return cls(stored if is_same_job else given, given.ranks)

    @property
    def is_resized(self) -> bool:
        return self.ranks != self.plan.ranks

    @property
    def divides(self) -> bool:
        return self.plan.num_batches % self.ranks == 0

    @property
    def accumulation(self) -> int:
        """A rank's micro-batches in a step, including fillers."""
        share = self.plan.num_batches / self.ranks
        return math.ceil(share) if self.can_deal else max(round(share), 1)

    def world_sizes(self, world_size: int) -> tuple[int, ...]:
        """Return the world sizes that keep the batch, or an empty tuple if all do.

        `world_size` is the present one. It is a multiple of `ranks` under model parallelism.
        """
        if self.required_sizes or self.can_deal or self.is_global:
            return self.required_sizes
        return tuple(ranks * world_size // self.ranks for ranks in divisors(self.plan.num_batches))

    def __str__(self) -> str:
        plan = self.plan
        change = f"accumulation {plan.accumulation} -> {self.accumulation}"
        ranks = counted(self.ranks, "rank")
        if self.divides or self.can_deal:
            planned = counted(plan.ranks, "rank")
            shares = "" if self.divides else ", in uneven shares"
            return f"Keeping the global batch of {planned} on {ranks} ({change}{shares})."
        return (
            f"A step has {self.accumulation * self.ranks} micro-batches instead of "
            f"{plan.num_batches} ({change}), because {ranks} cannot share this loader unevenly."
        )


class DealtBatchSampler(SamplerWrapper, BatchSampler):
    """A batch sampler that yields this rank's share of the planned ranks' micro-batches.

    It yields `kept.accumulation` batches for each planned step, even for a short last one.

    Args:
        inner: The loader's batch sampler.
        rank: This data-parallel rank.
        planned_length: The batches of a planned rank in an epoch.
        draw: Returns an epoch's batches for the given planned ranks.
    """

    def __init__(
        self, inner: Any, kept: KeptBatch, rank: int, planned_length: int, draw: Draw
    ) -> None:
        self._draw = draw
        self.kept = kept
        self.planned_length = planned_length

        # `_share` lists this rank's micro-batches as (planned rank, place in that rank's step), and
        # `_sources` their planned ranks. A contiguous share belongs to few planned ranks, so the
        # work does not grow with the world size.
        first = rank * kept.plan.num_batches // kept.ranks
        stop = (rank + 1) * kept.plan.num_batches // kept.ranks
        self._share = [divmod(number, kept.plan.accumulation) for number in range(first, stop)]
        self._sources = sorted(
            {first // kept.plan.accumulation, *(source for source, _ in self._share)}
        )
        self._inner = inner

    def __len__(self) -> int:
        return math.ceil(self.planned_length / self.kept.plan.accumulation) * self.kept.accumulation

    def __iter__(self) -> Iterator[Any]:
        return self.deal(self._draw)

    def deal(self, draw: Draw) -> Iterator[Any]:
        """Yield this rank's batches of an epoch."""
        sources = [islice(batches, self.planned_length) for batches in draw(self._sources)]
        rounds = (
            dict(zip(self._sources, batches, strict=True))
            for batches in zip(*sources, strict=False)
        )
        while step := list(islice(rounds, self.kept.plan.accumulation)):
            own = [step[index][source] for source, index in self._share if index < len(step)]
            filler = step[0][self._sources[0]]
            yield from own + [filler] * (self.kept.accumulation - len(own))

    def planned_accumulation(self, step: int) -> int:
        """Return a planned rank's number of batches in this step of an epoch."""
        whole = self.kept.plan.accumulation
        return min(whole, self.planned_length - step * whole)

    def planned_ranks(self, step: int) -> list[int]:
        """Return the planned rank of each of this rank's batches in a step.

        The fillers follow them.
        """
        return [source for source, index in self._share if index < self.planned_accumulation(step)]

    def weight(self, number: int) -> float:
        """Return the factor on the loss of batch `number`, or 0 for a filler.

        Gradients are averaged over the ranks. On 2 ranks instead of 4, a factor of 2/4 therefore
        gives the batch the weight that it had in the plan.
        """
        step, index = divmod(number, self.kept.accumulation)
        is_filler = index >= len(self.planned_ranks(step))
        return 0.0 if is_filler else self.kept.ranks / self.kept.plan.ranks

    def settings(self) -> dict[str, int]:
        """Return the plan's split for the loader's metadata, whose positions refer to the plan."""
        plan = self.kept.plan
        return {
            "accumulation": plan.accumulation,
            "batches": self.planned_length,
            "planned_ranks": plan.ranks,
        }


def divisors(number: int) -> list[int]:
    """Return the divisors of a positive number, in ascending order."""
    small = [divisor for divisor in range(1, math.isqrt(number) + 1) if number % divisor == 0]
    return sorted({*small, *(number // divisor for divisor in small)})
