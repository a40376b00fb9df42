"""A run's metrics by step, in bounded memory. Recent points are exact, and older ones are thinned in a way that keeps every spike."""

from __future__ import annotations

import math
import struct
from collections.abc import Mapping

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from unbroken.core.codec import metrics
from unbroken.core.records import EventRecord, Record, StepRecord

LOSS, STEP_TIME = "loss", "step time (s)"
MAX_SERIES = 64
EXACT_POINTS = 4096
_BUCKETS = 1024
_LARGEST = 1e300
_PENDING_POINTS = 16384

Points = NDArray[np.float64]
"""Rows of (step, value). A `Series` has the generation as a third column."""


class Curve(Struct, frozen=True):
    """The points of the surviving steps in step order, and each stretch that was rolled back."""

    kept: Points
    discarded: list[Points]


class Series:
    """One metric. `points` is replaced and never changed, so other threads may keep it."""

    def __init__(self) -> None:
        self.points: Points = np.empty((0, 3))
        self._pending: list[tuple[int, float, int]] = []
        self._limit = 2 * EXACT_POINTS

    def add(self, step: int, value: float, generation: int) -> None:
        """Append a point, unless it is NaN or too large to draw. It is in `points` after the next `flush`."""
        if abs(value) < _LARGEST:
            self._pending.append((step, value, generation))
            if len(self._pending) >= _PENDING_POINTS:
                self.flush()

    def flush(self) -> None:
        """Move the pending points into `points`, and thin the old ones if there are too many."""
        if not self._pending:
            return
        points, self._pending = np.concatenate([self.points, self._pending]), []
        if len(points) > self._limit:
            old = points[:-EXACT_POINTS]
            width = 1 << int(np.ptp(old[:, 0]) // _BUCKETS).bit_length()  # a power of two, so that later buckets contain earlier ones
            points = np.concatenate([old[np.unique(spread(old[:, 1], old[:, 0] // width, old[:, 2]))], points[-EXACT_POINTS:]])
            self._limit = len(points) + EXACT_POINTS
        self.points = points


def spread(values: NDArray[np.float64], *keys: NDArray[np.float64]) -> NDArray[np.intp]:
    """Group the values by their keys. Returns three rows: the index of each group's minimum, median and maximum."""
    order = np.lexsort((values, *keys))
    firsts = np.flatnonzero(np.diff(np.stack(keys)[:, order], prepend=-1).any(axis=0))
    lasts = np.append(firsts[1:], len(values)) - 1
    middles = (firsts + lasts + np.arange(len(firsts)) % 2) // 2  # always taking the lower of two would bias the curve
    return np.stack([order[firsts], order[middles], order[lasts]])


class Metrics:
    """Collects the loss, the step time and the first `MAX_SERIES` logged metrics from journal records."""

    def __init__(self) -> None:
        self._loss, self._step_time = Series(), Series()
        self._logged: dict[str, Series] = {}
        self._previous = (-1, 0.0)

    def observe(self, generation: int, record: Record) -> None:
        """Take in the next record of a generation's journal."""
        if isinstance(record, StepRecord):
            self._loss.add(record.step, _loss(record), generation)
            if self._previous[0] == generation:
                self._step_time.add(record.step, record.time_s - self._previous[1], generation)
            self._previous = generation, record.time_s
        elif isinstance(record, EventRecord) and record.name == metrics.EVENT:
            for name, value in metrics.decode(record.facts).items():
                if not isinstance(value, str) and (name in self._logged or len(self._logged) < MAX_SERIES):
                    (self._logged.get(name) or self._logged.setdefault(name, Series())).add(record.step, value, generation)

    def points(self) -> dict[str, Points]:
        """Return the series that have points, by name. A logged loss replaces the journal's own."""
        found = {LOSS: self._loss, STEP_TIME: self._step_time} | self._logged
        for series in found.values():
            series.flush()
        return {name: series.points for name, series in found.items() if len(series.points)}


def curve_of(points: Points, survives_to: Mapping[int, int], rolled_back: frozenset[int]) -> Curve:
    """Split a series into what survives and what was rolled back.

    Args:
        points: The points of a `Series`.
        survives_to: The last surviving step of each generation. One that is not listed has none.
        rolled_back: The generations whose later steps were computed again. Those of the others were only journalled again.
    """
    points = points[np.lexsort((points[:, 0], points[:, 2]))]
    kept, discarded = [np.empty((0, 2))], []
    for part in np.split(points, np.flatnonzero(np.diff(points[:, 2])) + 1):
        generation = int(part[0, 2])
        end = int(np.searchsorted(part[:, 0], survives_to.get(generation, -1), side="right"))
        kept.append(part[:end, :2])
        if end < len(part) and generation in rolled_back:
            discarded.append(part[max(0, end - 1) :, :2])
    return Curve(np.concatenate(kept), discarded)


def _loss(record: StepRecord) -> float:
    try:
        return float(struct.unpack(">d", bytes.fromhex(record.loss))[0])
    except (ValueError, struct.error):
        return math.nan
