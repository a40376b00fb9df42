"""Combine the ranks' losses, batch digests and flags of one step. `StepQueue` does so at a meeting.

A small job gathers the reports, so that its journal lists every micro-batch. A large job adds them
up in one all-reduce of a fixed size. All summands are integers, so the result does not depend on
the order in which the backend adds them. For that, a loss is scaled to one very long integer, which
is sent as *limbs*: its digits in base 2**32. The backend adds each limb by itself, and `_join` does
the carrying afterwards. A message is a *row* of int64 *words*.

The losses and the gradient norm are written into the message on the device. Sending it therefore
waits for nothing. The sender gets a function that waits for the device once, and reads the result.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from fractions import Fraction
from itertools import islice, starmap
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
from msgspec import Struct
from numpy.typing import NDArray

from unbroken.core.codec.digest import text_digest
from unbroken.core.codec.losses import bits, from_bits
from unbroken.core.order.ledger import UNKNOWN_PART, UNKNOWN_UNIT
from unbroken.training.collectives.exchange import Exchange, ExchangeFailed
from unbroken.training.collectives.flags import Flags, as_summands, from_sums
from unbroken.training.recomputed import PartedDigest

MAX_GATHERED_RANKS = 8

_LIMB_BITS = 32
"""An int64 can add up 2**31 limbs of this size."""

_LOSS_BITS = 1074
_LOSS_SCALE, _LOSS_LIMBS = 1 << _LOSS_BITS, 66
"""Every finite float64 times this scale is an integer of at most this many limbs."""

_NORM_SCALES = tuple(2.0**power for power in range(42, -70, -7))
_NORM_LIMIT = 1 << 42
"""A squared norm is sent as an integer at each of these scales, cut off at the limit.

The result is read at the largest scale whose sum stays below the limit.
"""

_DIGEST_LIMBS = 4
_FIRST_ROW_WORDS = 64
_HEADER_WORDS = _TRAILER_WORDS = 2
_NARROW = (torch.float32, torch.bfloat16, torch.float16)
_NON_FINITE = ("nan", "inf", "-inf")


class StepReport(Struct, frozen=True, array_like=True):
    """One rank's micro-batch digests, number of samples, and loss bits ("" if unknown)."""

    units: tuple[str, ...]
    samples: int
    loss: str
    skipped: bool
    flags: Flags


class StepTotal(Struct, frozen=True):
    """The combined reports of all ranks for one step.

    `num_losses` ranks had a loss, and a flag is set if any rank has set it.

    `norm` is the root mean square of the ranks' gradient norms, or None if that is 0, NaN or
    unknown.
    """

    units: tuple[str, ...]
    samples: int
    loss_sum: float
    num_losses: int
    skipped: bool
    flags: Flags
    norm: float | None


class _RowLayout(NamedTuple):
    """The positions in one rank's row of int64 words, which begins with these two fields.

        num_words, num_losses | the losses' bits | the report as JSON | the norm's bits | checksum

    The bits are filled in on the device. So is the checksum, which moves to the very end of a row
    that is padded.
    """

    num_words: int
    num_losses: int

    @property
    def losses(self) -> slice:
        return slice(_HEADER_WORDS, _HEADER_WORDS + self.num_losses)

    @property
    def report(self) -> slice:
        return slice(_HEADER_WORDS + self.num_losses, self.norm)

    @property
    def norm(self) -> int:
        return self.num_words - _TRAILER_WORDS


class ReportGatherer:
    """Combines the reports with one gather, whose cost grows with the world size.

    The rows grow on all ranks when one does not fit.
    """

    def __init__(self) -> None:
        self._num_words = _FIRST_ROW_WORDS

    def __call__(
        self,
        exchange: Exchange,
        report: StepReport,
        losses: torch.Tensor | None = None,
        norm: torch.Tensor | None = None,
        *,
        is_read_later: bool = False,
    ) -> Callable[[], StepTotal]:
        """Send this rank's report, and return a function that reads the total. Call on all ranks.

        Args:
            losses: A float32 vector on the device, whose sum stands for `report.loss`.
            norm: This rank's gradient norm, as a scalar on the device.
            is_read_later: One rank alone may read the result, so the rows cannot grow. A report
                that does not fit goes without its digests.
        """
        if exchange.world_size == 1:
            return lambda: _gathered_total([_read_alone(report, losses, norm)])
        width = self._num_words
        words, layout = _encoded(report, losses)
        if is_read_later and len(words) > width:
            report, _ = _read_alone(report, losses, None)
            losses = None
            words, layout = _encoded(msgspec.structs.replace(report, units=(UNKNOWN_UNIT,)), None)
        own = np.zeros(width, np.int64)
        own[: min(width - 1, len(words))] = words[: width - 1]
        row = torch.from_numpy(own).to(exchange.device, non_blocking=True)
        if len(words) <= width and losses is not None:
            row[layout.losses] = losses.view(torch.int32)
        if len(words) <= width and norm is not None:
            row[layout.norm] = norm.view(torch.int32)
        gathered = exchange.gather(_sealed(row), aside=True)

        def read() -> StepTotal:
            table = _read(exchange, gathered, width, 1)
            needed = int(table[:, 0].max())
            if needed <= width:
                return _gathered_total(list(map(_decode_row, table)))
            # Every rank sees each row's length, so all gather again with the same wider rows.
            self._num_words = 2 * needed
            return self(exchange, report, losses, norm)()

        return read


def _encoded(
    report: StepReport, losses: torch.Tensor | None
) -> tuple[NDArray[np.int64], _RowLayout]:
    """Return a row with its header and report, and its layout. The other words are still 0."""
    text = msgspec.json.encode(report, enc_hook=str)
    words = np.frombuffer(text + b" " * (-len(text) % 8), np.int64)
    num_losses = 0 if losses is None else len(losses)
    layout = _RowLayout(_HEADER_WORDS + num_losses + len(words) + _TRAILER_WORDS, num_losses)
    row = np.zeros(layout.num_words, np.int64)
    row[:_HEADER_WORDS] = layout
    row[layout.report] = words
    return row, layout


def _gathered_total(rows: list[tuple[StepReport, float]]) -> StepTotal:
    ranks, norms = zip(*rows, strict=True)
    counts = list(map(sum, zip(*map(_counts, ranks), strict=True)))
    units = tuple(str(digest) for rank in ranks for digest in rank.units)
    loss_sum = sum(from_bits(rank.loss) for rank in ranks if rank.loss)
    return _total(counts, units, loss_sum, *root_mean_squares([norms]))


def root_mean_squares(steps: Sequence[Sequence[float]]) -> list[float]:
    """Return the gradient norm of each step, given the value of each rank."""
    root = math.sqrt(len(steps[0]))
    return [norm / root for norm in starmap(math.hypot, steps)]


def add_reports(
    exchange: Exchange,
    report: StepReport,
    losses: torch.Tensor | None = None,
    norm: torch.Tensor | None = None,
) -> Callable[[], StepTotal]:
    """Combine the reports with an all-reduce of 880 bytes.

    One digest stands for all micro-batches. Otherwise like `ReportGatherer`.
    """
    if losses is not None:
        report = _with_losses(report, [0.0])
    loss = from_bits(report.loss) if report.loss else 0.0
    sections: list[list[int]] = [
        [0] * len(_NORM_SCALES),
        _counts(report),
        _digest_limbs(exchange.rank, report.units),
        loss_summands([loss]),
        [0],  # for the checksum
    ]
    own = np.array([value for section in sections for value in section], np.int64)
    row = torch.from_numpy(own).to(exchange.device, non_blocking=True)
    if losses is not None:
        row[-(_LOSS_LIMBS + len(_NON_FINITE) + 1) : -1] = _summands(losses)
    if norm is not None:
        row[: len(_NORM_SCALES)] = norm_summands(norm)
    added = exchange.add_up(_sealed(row))
    lengths = list(map(len, sections))
    return lambda: _added_total(exchange, added, lengths, report.units)


def _added_total(
    exchange: Exchange, added: torch.Tensor, lengths: list[int], own_units: Sequence[str]
) -> StepTotal:
    sums = iter(_read(exchange, added, sum(lengths), exchange.world_size)[0].tolist())
    squares, counts, digest, limbs, _ = (list(islice(sums, one)) for one in lengths)
    loss_sum = loss_from_summands(limbs, exchange.world_size)
    total_norm = norm_from_summands(squares, exchange.world_size)
    if UNKNOWN_UNIT in own_units:
        return _total(counts, (UNKNOWN_UNIT,), loss_sum, total_norm)
    if _has_parts(own_units):
        parted = PartedDigest.of(
            text_digest(str(limb)) if limb else UNKNOWN_PART for limb in digest
        )
        return _total(counts, (str(parted),), loss_sum, total_norm)
    return _total(counts, (text_digest(str(digest))[:32],), loss_sum, total_norm)


def add_rows(exchange: Exchange, own: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the sum of all ranks' tables. Waits for the device."""
    words = np.append(own, 0)  # for the checksum
    added = exchange.add_up(_sealed(torch.from_numpy(words).to(exchange.device)))
    return _read(exchange, added, len(words), exchange.world_size)[0, :-1].reshape(own.shape)


def loss_summands(losses: Sequence[float]) -> list[int]:
    """Return the limbs of the exact, scaled sum of losses, then the counts of `_NON_FINITE`."""
    exact = sum(int(Fraction(loss) * _LOSS_SCALE) for loss in losses if math.isfinite(loss))
    names = list(map(str, losses))
    return [*_split(exact, _LOSS_LIMBS), *map(names.count, _NON_FINITE)]


def loss_from_summands(sums: Sequence[int], world_size: int) -> float:
    """Return the sum of all ranks' losses, given that of their `loss_summands`."""
    # The sum itself could overflow the division.
    mean = _join(sums[:_LOSS_LIMBS]) / (_LOSS_SCALE * world_size)
    non_finite = zip(_NON_FINITE, sums[_LOSS_LIMBS:], strict=True)
    return mean * world_size + sum(float(name) for name, count in non_finite if count)


def norm_summands(norms: torch.Tensor) -> torch.Tensor:
    """Return the squares of float32 norms at each of `_NORM_SCALES`, in a new last dimension."""
    scaled = norms[..., None] * _norm_scales(norms.device)
    return scaled.square().clamp(max=_NORM_LIMIT).nan_to_num()


def norm_from_summands(squares: Sequence[int], world_size: int) -> float:
    """Return the gradient norm, given the sum of all ranks' `norm_summands`."""
    norms = (
        math.sqrt(one / world_size) / scale
        for one, scale in zip(squares, _NORM_SCALES, strict=True)
        if one < _NORM_LIMIT
    )
    return next(norms, math.inf)


@functools.cache
def _norm_scales(device: torch.device) -> torch.Tensor:
    return torch.from_numpy(np.array(_NORM_SCALES, np.float32)).to(device, non_blocking=True)


def _read_alone(
    report: StepReport, losses: torch.Tensor | None, norm: torch.Tensor | None
) -> tuple[StepReport, float]:
    """Read a single rank's values with at most one wait.

    A step that reports no loss needs no wait, so its norm is not read from a device either.
    """
    if losses is None:
        return report, float(norm) if norm is not None and (norm.is_cpu or report.loss) else 0.0
    if norm is None:
        return _with_losses(report, losses.tolist()), 0.0
    *values, own_norm = torch.cat([losses, norm[None]]).tolist()
    return _with_losses(report, values), own_norm


def _has_parts(units: Sequence[str]) -> bool:
    return len(units) == 1 and isinstance(units[0], PartedDigest)


def _digest_limbs(rank: int, units: Sequence[str]) -> list[int]:
    """Each part of a `PartedDigest` has its own limb, so that the sum still tells them apart."""
    if _has_parts(units):
        return [
            int(text_digest(str(rank), part)[: _LIMB_BITS // 4], 16) if part != UNKNOWN_PART else 0
            for part in PartedDigest(units[0]).parts()
        ]
    return _split(int(text_digest(str(rank), *units)[:32], 16), _DIGEST_LIMBS)


def on_device(losses: Sequence[Any], device: torch.device) -> torch.Tensor | None:
    """Return a copy of the losses as one float32 vector, or None unless all are scalars on the
    device that float32 holds exactly.
    """
    for loss in losses:
        is_narrow = isinstance(loss, torch.Tensor) and loss.dtype in _NARROW
        if not (is_narrow and loss.device == device and (not loss.ndim or loss.numel() == 1)):
            return None
    scalars = [loss.reshape(()) if loss.ndim else loss for loss in losses]
    return torch.stack(scalars).float() if losses else None


def _with_losses(report: StepReport, losses: Sequence[float]) -> StepReport:
    return msgspec.structs.replace(report, loss=bits(sum(losses)))


def _sealed(row: torch.Tensor) -> torch.Tensor:
    """Make the last word a checksum, with which the row adds up to -1. `_read` checks that."""
    row[-1] = ~row.sum()
    return row


def _read(
    exchange: Exchange, result: torch.Tensor, num_words: int, num_summands: int
) -> NDArray[np.int64]:
    """Wait for a collective and return its rows, each the sum of `num_summands` sealed ones.

    They are checked, because a peer whose collective is aborted may forward garbage.
    """
    table = result.cpu().numpy().reshape(-1, num_words)
    exchange.require_connected()
    if (table.sum(axis=1) != -num_summands).any():
        raise ExchangeFailed("a collective returned corrupt data")
    return table


def _decode_row(row: NDArray[np.int64]) -> tuple[StepReport, float]:
    layout = _RowLayout(*row[:_HEADER_WORDS].tolist())
    report = msgspec.json.decode(row[layout.report].tobytes(), type=StepReport)
    losses = row[layout.losses].astype(np.int32).view(np.float32)
    norm = float(row[layout.norm].astype(np.int32).view(np.float32))
    return _with_losses(report, losses.tolist()) if layout.num_losses else report, norm


def _summands(losses: torch.Tensor) -> torch.Tensor:
    """Return the limbs of the scaled sum of float32 values, then the counts of `_NON_FINITE`,
    without reading the device.
    """
    raw = losses.view(torch.int32).long()
    exponent = (raw >> 23) & 0xFF
    significand = (raw & 0x7FFFFF) | ((exponent > 0).long() << 23)
    # A float32 is its significand times 2**(exponent - 150).
    shift = exponent.clamp(min=1) + (_LOSS_BITS - 150)
    shifted = significand << (shift % _LIMB_BITS)
    # A shifted significand spans at most two limbs: that at distance 0, and the next one.
    distance = torch.arange(_LOSS_LIMBS, device=losses.device) - (shift // _LIMB_BITS)[:, None]
    low, high = shifted & ((1 << _LIMB_BITS) - 1), shifted >> _LIMB_BITS
    limbs = (distance == 0) * low[:, None] + (distance == 1) * high[:, None]
    sign = 1 - 2 * (raw < 0).long()
    non_finite = torch.stack([losses.isnan(), losses == math.inf, losses == -math.inf])
    return torch.cat([(sign[:, None] * limbs).sum(0), non_finite.sum(1)])


def _counts(report: StepReport) -> list[int]:
    own = [report.samples, bool(report.loss), report.skipped]
    return own + as_summands(report.flags)


def _total(counts: list[int], units: tuple[str, ...], loss_sum: float, norm: float) -> StepTotal:
    samples, num_losses, num_skipped, *flag_sums = counts
    return StepTotal(
        # The journal would fold many unknown digests into one that looks known.
        units=(UNKNOWN_UNIT,) if UNKNOWN_UNIT in units else units,
        samples=samples,
        loss_sum=loss_sum,
        num_losses=num_losses,
        skipped=num_skipped > 0,
        flags=from_sums(flag_sums),
        norm=norm if norm > 0 else None,
    )


def _split(number: int, count: int) -> list[int]:
    """Return the limbs of a number, lowest first. The highest has the sign."""
    shifted = [number >> (_LIMB_BITS * index) for index in range(count)]
    return [*(value % (1 << _LIMB_BITS) for value in shifted[:-1]), shifted[-1]]


def _join(limbs: Sequence[int]) -> int:
    return sum(limb << (_LIMB_BITS * index) for index, limb in enumerate(limbs))
