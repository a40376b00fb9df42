"""Combine what the ranks of an external loop report about a step.

A small job gathers the reports, so that its journal lists every micro-batch. A large job adds them up in one all-reduce of a fixed size.
All summands are integers, so the result does not depend on the order in which the backend adds them.
"""

from __future__ import annotations

import math
from fractions import Fraction
from typing import NamedTuple

import torch
from msgspec import Struct

from unbroken.core.codec.digest import text_digest
from unbroken.training.step.exchange import Exchange
from unbroken.training.step.facts import Flags, from_bits

MAX_GATHERED_RANKS = 8

_LIMB_BITS = 32
"""An int64 can add up 2**31 limbs of this size."""

_LOSS_SCALE, _LOSS_LIMBS = 1 << 1074, 66
"""Every finite float64 times this scale is an integer of at most this many limbs."""

_DIGEST_LIMBS = 4
_NON_FINITE = ("nan", "inf", "-inf")


class StepReport(Struct, frozen=True, array_like=True):
    """One rank's micro-batch digests, number of samples, and loss bits ("" if unknown)."""

    units: tuple[str, ...]
    samples: int
    loss: str
    skipped: bool
    flags: Flags
    wrote_buffers: bool


class StepTotal(NamedTuple):
    """The reports of all ranks. `num_losses` of them had a loss, and a flag is set if any rank has set it."""

    units: tuple[str, ...]
    samples: int
    loss_sum: float
    num_losses: int
    skipped: bool
    flags: Flags
    wrote_buffers: bool


def gather_reports(exchange: Exchange, report: StepReport) -> StepTotal:
    """Combine the reports with a gather, whose cost grows with the world size. Call on all ranks."""
    ranks: list[StepReport] = exchange.share(report, StepReport)
    counts = [sum(column) for column in zip(*map(_counts, ranks), strict=True)]
    units = tuple(digest for rank in ranks for digest in rank.units)
    return _total(counts, units, sum(from_bits(rank.loss) for rank in ranks if rank.loss))


def add_reports(exchange: Exchange, report: StepReport) -> StepTotal:
    """Combine the reports with an all-reduce of 664 bytes. One digest stands for all micro-batches. Call on all ranks."""
    loss = from_bits(report.loss) if report.loss else 0.0
    sections: list[list[int]] = [
        _counts(report),
        _split(int(text_digest(str(exchange.rank), *report.units)[:32], 16), _DIGEST_LIMBS),
        _split(int(Fraction(loss) * _LOSS_SCALE) if math.isfinite(loss) else 0, _LOSS_LIMBS),
        [str(loss) == name for name in _NON_FINITE],
    ]
    sums = torch.tensor([value for section in sections for value in section], dtype=torch.int64, device=exchange.device)
    exchange.all_reduce(sums, torch.distributed.ReduceOp.SUM)
    counts, digest, limbs, non_finite = (part.tolist() for part in torch.split(sums.cpu(), list(map(len, sections))))
    mean = _join(limbs) / (_LOSS_SCALE * exchange.world_size)  # the sum itself could overflow the division
    loss_sum = mean * exchange.world_size + sum(float(name) for name, count in zip(_NON_FINITE, non_finite, strict=True) if count)
    return _total(counts, (text_digest(str(digest))[:32],), loss_sum)


def _counts(report: StepReport) -> list[int]:
    flags = [report.flags.stop, report.flags.snapshot_next, report.flags.agent_lost, bool(report.flags.poisoned)]
    return [
        report.samples,
        bool(report.loss),
        report.skipped,
        report.wrote_buffers,
        *flags,
        report.flags.snapshot_sum,
        report.flags.replica_sum,
    ]


def _total(counts: list[int], units: tuple[str, ...], loss_sum: float) -> StepTotal:
    samples, num_losses = counts[:2]
    skipped, wrote_buffers, stop, snapshot_next, agent_lost, poisoned = map(bool, counts[2:-2])
    flags = Flags(stop, snapshot_next, agent_lost, poisoned, snapshot_sum=counts[-2], replica_sum=counts[-1])
    return StepTotal(units, samples, loss_sum, num_losses, skipped, flags, wrote_buffers)


def _split(number: int, count: int) -> list[int]:
    """Return the limbs of a number, lowest first. The highest has the sign."""
    shifted = [number >> (_LIMB_BITS * index) for index in range(count)]
    return [*(value % (1 << _LIMB_BITS) for value in shifted[:-1]), shifted[-1]]


def _join(limbs: list[int]) -> int:
    return sum(limb << (_LIMB_BITS * index) for index, limb in enumerate(limbs))
