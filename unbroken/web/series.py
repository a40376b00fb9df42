"""Keep a run's loss, step time and logged metrics in bounded memory, for the charts.

A `Watcher` passes each journal record to `Metrics.observe`. Beyond `MAX_POINTS`, old points are
thinned to the minimum, median and maximum of each stretch of steps, so that spikes stay visible.
"""

from __future__ import annotations

import math
from array import array
from collections.abc import Mapping

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from unbroken.core.codec import metrics
from unbroken.core.codec.losses import from_bits
from unbroken.core.journal.events import METRICS
from unbroken.core.journal.records import BeginRecord, EventRecord, Record, StepRecord

LOSS, STEP_TIME = "loss", "step time (s)"
MAX_SERIES = 64
MAX_POINTS = 3_000_000
"""The limit for all series together. A point takes 32 bytes."""
EXACT_POINTS = 4096
"""The newest points of a series, which are never thinned."""
_LARGEST = 1e300
_PENDING_POINTS = 100_000

Points = NDArray[np.float64]
"""Rows of (x, value). A `Series` has (step, value, generation, monotonic time)."""


class Curve(Struct, frozen=True):
    """The points of the surviving steps in order, and each stretch that was rolled back."""

    kept: Points
    discarded: list[Points]


class Series:
    """One metric. `points` is replaced and never changed, so other threads may keep it."""

    def __init__(self) -> None:
        self.points: Points = np.empty((0, 4))
        self._pending = array("d")

    def add(self, step: int, value: float, generation: int, time_s: float) -> None:
        """Append a point, unless it is NaN or too large to draw.

        It is in `points` after the next `flush`.
        """
        if abs(value) < _LARGEST:
            self._pending.extend((step, value, generation, time_s))

    def flush(self) -> None:
        """Move the pending points into `points`."""
        if self._pending:
            self.points = np.concatenate([self.points, np.reshape(self._pending, (-1, 4))])
            self._pending = array("d")

    def thin(self, exact: int) -> None:
        """Drop about half of the points or more, but none of the newest `exact` ones.

        Of each stretch of steps, the minimum, the median and the maximum stay.
        """
        old, recent = self.points[:-exact], self.points[-exact:]
        if len(old):
            # A stretch has over 6 points on average, of which 3 stay. Its width is a power of two,
            # so that the stretches of a later call contain those of this one.
            width = 1 << int(np.ptp(old[:, 0]) * 6 // len(old)).bit_length()
            self.points = np.concatenate(
                [old[np.unique(_spread(old[:, 1], old[:, 0] // width, old[:, 2]))], recent]
            )


def _spread(values: NDArray[np.float64], *keys: NDArray[np.float64]) -> NDArray[np.intp]:
    """Group the values by their keys.

    Returns three rows: the index of each group's minimum, median and maximum.
    """
    order = np.lexsort((values, *keys))
    firsts = np.flatnonzero(np.diff(np.stack(keys)[:, order], prepend=-1).any(axis=0))
    lasts = np.append(firsts[1:], len(values)) - 1
    # Always taking the lower of two would bias the curve.
    middles = (firsts + lasts + np.arange(len(firsts)) % 2) // 2
    return np.stack([order[firsts], order[middles], order[lasts]])


class Metrics:
    """Collects the loss, the step time and the first `MAX_SERIES` logged metrics from journal
    records.
    """

    def __init__(self, max_points: int = MAX_POINTS, exact_points: int = EXACT_POINTS) -> None:
        self._max_points = max_points
        self._num_pending = 0
        self._exact = exact_points
        self._loss = Series()
        self._step_time = Series()
        self._logged: dict[str, Series] = {}
        self._previous = (-1, 0.0)
        # The time of each generation's latest step or start. Events have no time of their own.
        self._times_s: dict[int, float] = {}

    def observe(self, generation: int, record: Record) -> None:
        """Take in the next record of a generation's journal."""
        if isinstance(record, StepRecord):
            self._loss.add(record.step, _loss(record), generation, record.time_s)
            if self._previous[0] == generation:
                self._step_time.add(
                    record.step, record.time_s - self._previous[1], generation, record.time_s
                )
            self._previous = (generation, record.time_s)
            self._times_s[generation] = record.time_s
            self._num_pending += 2
        elif isinstance(record, BeginRecord):
            self._times_s[generation] = record.time_s
        elif isinstance(record, EventRecord) and record.name == METRICS.name:
            for name, value in metrics.decode(record.facts).items():
                if not isinstance(value, str) and (
                    name in self._logged or len(self._logged) < MAX_SERIES
                ):
                    series = self._logged.get(name) or self._logged.setdefault(name, Series())
                    series.add(record.step, value, generation, self._times_s.get(generation, 0.0))
                    self._num_pending += 1
        if self._num_pending >= _PENDING_POINTS:
            self._flush()

    def points(self) -> dict[str, Points]:
        """Return the series that have points, by name. A logged loss replaces the journal's own."""
        self._flush()
        found = {LOSS: self._loss, STEP_TIME: self._step_time} | self._logged
        return {name: series.points for name, series in found.items() if len(series.points)}

    def _flush(self) -> None:
        everything = [self._loss, self._step_time, *self._logged.values()]
        self._num_pending = 0
        for series in everything:
            series.flush()
        for series in sorted(everything, key=lambda series: -len(series.points)):
            if sum(len(one.points) for one in everything) > self._max_points:
                series.thin(self._exact)


def curve_of(
    points: Points,
    survives_to: Mapping[int, int],
    rolled_back: frozenset[int],
    offsets_s: Mapping[int, float] | None,
) -> Curve:
    """Split a series into what survives and what was rolled back.

    Args:
        points: The points of a `Series`.
        survives_to: The last surviving step of each generation. One that is not listed has none.
        rolled_back: The generations whose later steps were computed again. For any other
            generation, training went on, and the next journal only repeats those steps.
        offsets_s: Turns each generation's times into Unix time, which is then the x. If None, the x
            is the step.
    """
    # A journal's last lines can be read after the next one's first.
    if (np.diff(points[:, 2]) < 0).any():
        points = points[np.argsort(points[:, 2], kind="stable")]
    kept, discarded = [np.empty((0, 2))], []
    for part in np.split(points, np.flatnonzero(np.diff(points[:, 2])) + 1):
        generation = int(part[0, 2])
        end = int(np.searchsorted(part[:, 0], survives_to.get(generation, -1), side="right"))
        rows = (
            part[:, :2]
            if offsets_s is None
            else np.column_stack([part[:, 3] + offsets_s.get(generation, 0.0), part[:, 1]])
        )
        kept.append(rows[:end])
        if end < len(part) and generation in rolled_back:
            discarded.append(rows[max(0, end - 1) :])
    joined = np.concatenate(kept)
    # The clocks of two generations' hosts may disagree.
    joined[:, 0] = np.maximum.accumulate(joined[:, 0])
    return Curve(joined, discarded)


def within(points: Points, first: float, last: float) -> Points:
    """Return the rows from x = `first` to `last`, and one more on each side, so that a line reaches
    the edges.
    """
    start = np.searchsorted(points[:, 0], first)
    end = np.searchsorted(points[:, 0], last, side="right")
    return points[max(0, start - 1) : end + 1]


def columns(points: Points, first: float, last: float, count: int) -> NDArray[np.float64]:
    """Reduce the points `within` a range to about `count` columns, or keep up to twice as many.

    Returns:
        Four rows: x, the minimum, the median and the maximum.
    """
    x, values = within(points, first, last).T
    if len(x) <= 2 * count:  # a median of two would halve a spike
        return np.stack([x, values, values, values])
    # A power of two, so that the columns stay put while the run grows.
    width = 2.0 ** math.ceil(math.log2((last - first) / count))
    starts = np.flatnonzero(np.diff(x // width, prepend=-math.inf))
    ends = np.append(starts[1:], len(x))
    medians = []
    for start, end in zip(starts.tolist(), ends.tolist(), strict=True):
        lower, upper = (end - start - 1) // 2, (end - start) // 2
        ordered = np.partition(values[start:end], (lower, upper))
        medians.append((ordered[lower] + ordered[upper]) / 2)
    middles = x[(starts + ends - 1) // 2]
    return np.stack(
        [middles, np.minimum.reduceat(values, starts), medians, np.maximum.reduceat(values, starts)]
    )


def _loss(record: StepRecord) -> float:
    try:
        return from_bits(record.loss)
    except ValueError:
        return math.nan
