"""Decide which samples go into each unit (micro-batch) of each step.

The samples form an endless *stream*, which is cut into global batches of G samples, and each batch
into U units. Step t >= 1 reads positions [(t-1) G, t G). With one data set of N samples, position p
is number p % N of epoch p // N, so a batch may straddle epochs. With several, each position belongs
to one of them (`mixture.py`), and each goes through its own epochs (`epochs.py`). Positions are
Python integers until they are inside one epoch: no counter overflows, none is a float.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from unbroken.core.limits import MAX_EPOCHS_PER_STEP, MAX_GLOBAL_BATCH, MAX_UNITS
from unbroken.core.options.values import as_int
from unbroken.core.order.epochs import Epochs
from unbroken.core.order.mixture import Interleaving, Part
from unbroken.core.order.permutation import MAX_SAMPLES
from unbroken.core.order.streams import check_seed, part_seed


def part(total: int, num_parts: int, index: int) -> range:
    """Part `index` of range(total) cut into contiguous parts whose sizes differ by at most one,
    larger ones first.
    """
    size, larger = divmod(total, num_parts)
    start = index * size + min(index, larger)
    return range(start, start + size + (index < larger))


def blocks(num_units: int, world_size: int, interleave: int = 1) -> list[range]:
    """Return the units of each rank. No rank has more than ceil(U / W), and some may have none.

    Each group of `interleave` consecutive ranks gets a contiguous run of units and deals it
    round-robin:

        blocks(7, 4)     0 1 | 2 3 | 4 5 | 6
        blocks(7, 4, 2)  0 2 | 1 3 | 4 6 | 5
    """
    if num_units < 1 or world_size < 1:
        raise ValueError(f"units={num_units} and world_size={world_size} must both be at least 1")
    if interleave < 1 or world_size % interleave:
        raise ValueError(f"interleave={interleave} must divide world_size={world_size}")
    num_groups = world_size // interleave
    rows = [part(-(-num_units // interleave), num_groups, group) for group in range(num_groups)]
    runs = [range(num_units)[row.start * interleave : row.stop * interleave] for row in rows]
    return [run[offset::interleave] for run in runs for offset in range(interleave)]


def default_units(world_size: int, global_batch: int) -> int:
    """Return the smallest power of two >= `world_size` that divides `global_batch`.

    Raises ValueError if there is none.
    """
    units = 1 << (world_size - 1).bit_length()
    if global_batch % units:
        above = -(-global_batch // units) * units
        raise ValueError(
            f"global_batch={global_batch} cannot be cut into {units} equal units for {world_size} "
            f"ranks: make it a multiple of {units} (the next is {above}), or choose the number of "
            "units yourself with units="
        )
    return units


def _check_count(name: str, value: int, most: int) -> None:
    if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value <= most:
        raise ValueError(f"{name} must be an integer from 1 to {most}, not {value!r}")


class _Share(NamedTuple):
    """The samples that one data set contributes to a range of the stream.

    Attributes:
        part: The index of the data set.
        walk: The samples' positions in that data set's own order.
        turns: A mask of their places in the range. None means all.
    """

    part: int
    walk: range
    turns: NDArray[np.bool_] | None


class SampleOrder:
    """The sample order of a whole run, as a pure function of its arguments. Any unit can be looked
    up directly, in time proportional to its size.

    `samples` is the size of the only data set, or the data sets (parts) of a mixture. Ids count
    through the parts in their order: those of part k begin where those of part k - 1 end.
    `epochs=None` never ends; otherwise (one data set only) the last global batch may be short and
    its units uneven, possibly empty. Cost per sample: 0.5 us, in a mixture 0.6 us, in large units.

    With `drop_last=None`, a batch may span two epochs. With True or False, each epoch begins with a
    new batch, and its incomplete last batch is dropped or kept. Epochs that are added by `extended`
    begin with a new batch too, so that the earlier steps stay as they were.

    The stream thus has two *stretches*. In the first, of `total` samples, batches follow each other
    across epochs. In the second, each epoch has `steps_per_epoch` steps. Either may be empty.
    """

    def __init__(
        self,
        samples: int | Sequence[Part],
        global_batch: int,
        units: int,
        *,
        seed: int = 0,
        shuffle: bool = True,
        epochs: int | None = None,
        drop_last: bool | None = None,
    ) -> None:
        samples, global_batch, units, seed, epochs = map(
            as_int, (samples, global_batch, units, seed, epochs)
        )
        self.parts = tuple(samples) if isinstance(samples, Sequence) else (Part("", samples),)
        for part_ in self.parts:
            _check_count("num_samples", part_.num_samples, MAX_SAMPLES)
        self.num_samples = sum(part_.num_samples for part_ in self.parts)
        _check_count("num_samples", self.num_samples, MAX_SAMPLES)
        _check_count("global_batch", global_batch, MAX_GLOBAL_BATCH)
        _check_count("units", units, MAX_UNITS)
        if epochs is not None:
            _check_count("epochs", epochs, MAX_SAMPLES)
            if len(self.parts) > 1:
                raise ValueError(
                    "epochs is ambiguous for several data sets: leave epochs out and give the run "
                    "total_steps"
                )
        self.global_batch: int = global_batch
        self.units = units
        self._base_step = 0  # the last step before `resized`
        self._base_batch = (0, 0)  # the positions at which that step and the next one begin
        self.seed = check_seed(seed)
        self.shuffle = shuffle
        self.epochs = epochs
        self.walks = [
            Epochs(
                p.num_samples,
                seed=part_seed(seed, p.name) if p.name else seed,
                shuffle=shuffle,
                skips=p.skips,
            )
            for p in self.parts
        ]
        self._interleaving = Interleaving([p.share for p in self.parts], seed)
        self._offsets = np.cumsum([0, *(p.num_samples for p in self.parts)]).tolist()
        self._check_epochs_per_step()
        self.drop_last = drop_last
        self.end_epoch: int | None = epochs
        if drop_last is not None and len(self.parts) > 1:
            raise ValueError("drop_last is ambiguous for several data sets: leave it out")
        if drop_last and self.walks[0].length < global_batch:
            raise ValueError(
                f"drop_last=True would drop all {self.walks[0].length} samples: use a "
                "global_batch of at most that size"
            )

    def extended(self, epochs: int | None) -> SampleOrder:
        """Return the same order with a later end."""
        other = copy.copy(self)
        other.end_epoch = epochs
        return other

    def resized(self, step: int, units: int, unit_size: int) -> SampleOrder:
        """Return the same stream with another batch size after `step`.

        The result does not know the steps before `step`.
        """
        _check_count("units", units, MAX_UNITS)
        _check_count(
            "global_batch",
            units * unit_size,
            self.walks[0].length if self.drop_last else MAX_GLOBAL_BATCH,
        )
        other = copy.copy(self)
        other.units = units
        other.global_batch = units * unit_size
        # A finished epoch stays finished.
        other._base_step, other._base_batch = step, (self._batch(step)[0], self._batch(step + 1)[0])
        return other

    @property
    def steps_per_epoch(self) -> int:
        """Steps in an epoch that begins with a new batch."""
        full, rest = divmod(self.walks[0].length, self.global_batch)
        return full + bool(rest and not self.drop_last)

    def epoch_of(self, step: int) -> int:
        """Return the epoch, from 0, of the first sample of `step`. For one data set."""
        return self._batch(step)[0] // self.walks[0].length

    def _batch(self, step: int) -> tuple[int, int]:
        """Return the start and end of a step in the stream, whether or not the data has ended."""
        size, length = self.global_batch, self.walks[0].length
        if step == self._base_step:
            return self._base_batch
        start = self._base_batch[1] + (step - 1 - self._base_step) * size
        if self.total is None:
            return start, start + size
        last_step, end = self._first_stretch(self.total)
        if step <= last_step:
            return start, min(start + size, end)
        epochs, index = divmod(step - 1 - last_step, self.steps_per_epoch)
        start = end + epochs * length
        return start + index * size, start + min((index + 1) * size, length)

    def _first_stretch(self, total: int) -> tuple[int, int]:
        """Return the last step of the first stretch, and the position at which that stretch ends.

        If `resized` was called within a later epoch, the stretch lasts to the end of that epoch.
        """
        length, start = self.walks[0].length, self._base_batch[1]
        end = max(total, -(-start // length) * length)
        full, rest = divmod(end - start, self.global_batch)
        return self._base_step + full + bool(rest and not self.drop_last), end

    def _check_epochs_per_step(self) -> None:
        shares = sum(p.share for p in self.parts)
        for p, walk in zip(self.parts, self.walks, strict=True):
            if self.global_batch * p.share > walk.length * MAX_EPOCHS_PER_STEP * shares:
                what = (
                    f"all {walk.length} samples of {p.name!r}"
                    if p.name
                    else f"all {walk.length} samples"
                )
                raise ValueError(
                    f"global_batch={self.global_batch} would read {what} more than "
                    f"{MAX_EPOCHS_PER_STEP} times in one step"
                )

    @property
    def total(self) -> int | None:
        """Samples in the epochs whose batches may span two of them, or None if these never end."""
        if self.drop_last is not None:
            return 0
        return None if self.epochs is None else self.walks[0].length * self.epochs

    @property
    def num_steps(self) -> int | None:
        """Steps until the data ends, or None."""
        if self.total is None or self.end_epoch is None:
            return None
        last_step, end = self._first_stretch(self.total)
        return last_step + (self.end_epoch - end // self.walks[0].length) * self.steps_per_epoch

    def positions(self, step: int, unit: int) -> range:
        """Return the unit's range of stream positions. It is empty for a unit without samples."""
        if step < 1 or not 0 <= unit < self.units:
            raise ValueError(
                f"steps count from 1 and units from 0 to {self.units - 1}: there is no unit "
                f"({step}, {unit})"
            )
        first, last = self._batch(step)
        if (num_steps := self.num_steps) is not None and step > num_steps:
            first = last = self._batch(num_steps)[1]
        inside = part(last - first, self.units, unit)
        return range(first + inside.start, first + inside.stop)

    def ids(self, positions: range) -> NDArray[np.int64]:
        """Return the sample ids at a range of stream positions."""
        out = np.empty(len(positions), dtype=np.int64)
        for share in self._shares(positions):
            walk = self.walks[share.part]
            found = [walk.ids(span) for span in walk.spans(share.walk)]
            out[slice(None) if share.turns is None else share.turns] = (
                np.concatenate(found) + self._offsets[share.part]
            )
        return out

    def keys(self, positions: range) -> list[tuple[int, int, int]]:
        """Return (seed, epoch, position) for each sample of a range.

        These determine all randomness in loading it.
        """
        out: list[tuple[int, int, int]] = [(0, 0, 0)] * len(positions)
        for share in self._shares(positions):
            walk = self.walks[share.part]
            where = range(len(out)) if share.turns is None else np.flatnonzero(share.turns).tolist()
            for at, (epoch, place) in zip(where, _places(walk, share.walk), strict=True):
                out[at] = (walk.seed, epoch, place)
        return out

    def unit_ids(self, step: int, unit: int) -> NDArray[np.int64]:
        """Sample ids of unit `unit` of step `step` (>= 1), in order; empty beyond the end of the
        data.
        """
        return self.ids(self.positions(step, unit))

    def _shares(self, positions: range) -> Iterator[_Share]:
        if not positions:
            return
        if len(self.parts) == 1:
            yield _Share(0, positions, None)
            return
        turns = self._interleaving.turns(positions)
        before = self._interleaving.counts(positions.start)
        for number in np.unique(turns).tolist():
            mine = turns == number
            yield _Share(number, range(before[number], before[number] + int(mine.sum())), mine)


def _places(walk: Epochs, positions: range) -> Iterator[tuple[int, int]]:
    for span in walk.spans(positions):
        for place in walk.places(span).tolist():
            yield span.epoch, place
