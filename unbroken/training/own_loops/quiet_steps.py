"""Combine what the ranks have kept of their quiet steps, with one collective for all of them.

A quiet step is a short one after which the ranks exchange nothing. `StepQueue` combines such steps
at the next meeting. A step must get the same loss bits here as from `step_report`, because a
restart may compute it again as a meeting, and compares the two.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import chain, islice
from typing import Any

import numpy as np
import torch
from msgspec import Struct

from unbroken.core.order.ledger import UNKNOWN_UNIT
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.collectives.flags import Flags
from unbroken.training.own_loops.rank_step import RankStep
from unbroken.training.own_loops.step_report import (
    StepTotal,
    add_rows,
    loss_from_summands,
    loss_summands,
    norm_from_summands,
    norm_summands,
    root_mean_squares,
)

_NO_DIGESTS = (UNKNOWN_UNIT,)
_NO_FLAGS = Flags()


class QuietStep(Struct):
    """What one rank keeps of a step until the next meeting.

    Attributes:
        losses: A copy of its micro-batches' losses on the device.
        read_losses: Their sum, if they could not stay there. Without either, the loss is unknown.
        norm: Its gradient norm, as a float32 scalar on the device.
        read: Returns the total of all ranks. It is set only under `StepQueue.sends_each_step`.
    """

    losses: torch.Tensor | None
    read_losses: list[float]
    samples: int
    skipped: bool
    metrics: dict[str, Any]
    norm: torch.Tensor | None
    ended_s: float
    read: Callable[[], StepTotal] | None = None

    @classmethod
    def of(cls, step: RankStep, device: torch.device, ended_s: float) -> QuietStep:
        """Keep a step without a wait for the device."""
        samples = 0
        for unit in step.units:
            samples += unit.samples
        losses = step.losses(device)
        if isinstance(losses, float):
            return cls(None, [losses], samples, step.skipped, step.metrics, step.norm, ended_s)
        return cls(losses, [], samples, step.skipped, step.metrics, step.norm, ended_s)

    def own_loss(self) -> float:
        """Return this rank's loss. Waits for the device."""
        return float(sum(self.read_losses if self.losses is None else self.losses.tolist()))


def read_values(steps: Sequence[QuietStep]) -> tuple[list[list[float]], list[float]]:
    """Return this rank's losses and norm of each step, with one wait for the device.

    An unknown loss is an empty list, and an unknown norm is 0.
    """
    tensors = [step.losses for step in steps if step.losses is not None]
    tensors += [step.norm for step in steps if step.norm is not None]
    values = iter(torch.hstack(tensors).tolist() if tensors else ())
    losses = [
        step.read_losses if step.losses is None else list(islice(values, step.losses.shape[0]))
        for step in steps
    ]
    norms = [[0.0] if step.norm is None else islice(values, 1) for step in steps]
    return losses, list(chain.from_iterable(norms))


def gather_quiet_steps(exchange: Exchange, steps: Sequence[QuietStep]) -> list[StepTotal]:
    """Return the steps' totals in a small job. Call on all ranks, with the same number of steps."""
    losses, norms = read_values(steps)
    own = np.column_stack([list(map(sum, losses)), norms, _counts(steps, losses)])
    # `table[quantity, step, rank]`, where the quantities are the loss, the norm and the counts.
    table = exchange.gather_rows(own.astype(np.float64), aside=True).T
    counts = table[2:].sum(axis=2).T.astype(np.int64).tolist()
    return _totals(counts, map(sum, table[0].tolist()), root_mean_squares(table[1].tolist()))


def add_quiet_steps(exchange: Exchange, steps: Sequence[QuietStep]) -> list[StepTotal]:
    """Like `gather_quiet_steps`, with an all-reduce whose size does not depend on the job's."""
    losses, norms = read_values(steps)
    sections = [
        np.array(_counts(steps, losses), np.int64),
        np.array(list(map(loss_summands, losses)), np.int64),
        norm_summands(torch.tensor(norms, dtype=torch.float32, device="cpu")).long().numpy(),
    ]
    ends = np.cumsum([section.shape[1] for section in sections])
    added = np.hsplit(add_rows(exchange, np.hstack(sections)), ends[:-1])
    counts, limbs, squares = (section.tolist() for section in added)
    loss_sums = [loss_from_summands(sums, exchange.world_size) for sums in limbs]
    total_norms = [norm_from_summands(sums, exchange.world_size) for sums in squares]
    return _totals(counts, loss_sums, total_norms)


def _counts(steps: Sequence[QuietStep], losses: list[list[float]]) -> list[tuple[int, int, int]]:
    return [
        (step.samples, bool(own), step.skipped) for step, own in zip(steps, losses, strict=True)
    ]


def _totals(
    counts: list[list[int]], loss_sums: Iterable[float], norms: Iterable[float]
) -> list[StepTotal]:
    return [
        StepTotal(
            units=_NO_DIGESTS,
            samples=samples,
            loss_sum=loss_sum,
            num_losses=num_losses,
            skipped=num_skipped > 0,
            flags=_NO_FLAGS,
            norm=norm if norm > 0 else None,
        )
        for (samples, num_losses, num_skipped), loss_sum, norm in zip(
            counts, loss_sums, norms, strict=True
        )
    ]
