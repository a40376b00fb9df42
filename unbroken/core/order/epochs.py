"""The sample order of one data set over successive epochs, with optional skipped samples.

Skipping removes samples without moving the others. Skipped ids are located in each epoch with the
inverse permutation (0.03 us each) and sorted. A binary search then maps an index among the
remaining samples to its *place*, the position in the epoch's full order. If the samples at places 1
and 2 are skipped, the indexes 0, 1 and 2 have the places 0, 3 and 4.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from unbroken.core.order.permutation import Permutation
from unbroken.core.order.skips import NO_SKIPS, Skips

_AHEAD = 4096
"""Positions to look up at once.

A lookup costs 0.3 to 1 ms however small it is, and 1 to 2 ms at this size, so units share one.
"""

_CHUNK = 1 << 16
"""Skipped ids to look up at once. Bounds temporary memory."""


class Span(NamedTuple):
    """The range [start, stop) of one epoch, counting only samples that are not skipped."""

    epoch: int
    start: int
    stop: int


class Epochs:
    """The sample order over all epochs, as a pure function of (num_samples, seed, shuffle, skips).

    Not thread-safe.

    An epoch has `length` samples. Memory is 16 bytes per skipped id, and nothing per sample.
    """

    def __init__(
        self, num_samples: int, *, seed: int, shuffle: bool = True, skips: Skips = NO_SKIPS
    ) -> None:
        if len(skips) and int(skips.ids[-1]) >= num_samples:
            raise ValueError(
                f"sample {int(skips.ids[-1])} cannot be skipped: the data set has {num_samples}, "
                "ids count from 0"
            )
        if len(skips) >= num_samples:
            raise ValueError(f"all {num_samples} samples are skipped: there is nothing to train on")
        self.num_samples = num_samples
        self.seed = seed
        self.shuffle = shuffle
        self.length = num_samples - len(skips)
        self._skips = skips
        # The last results of `_kept_before` and `_look_up`, each with the epoch that it is for.
        self._before: tuple[int, NDArray[np.int64]] = (-1, np.empty(0, dtype=np.int64))
        self._ahead = (-1, 0, np.empty(0, dtype=np.int64), np.empty(0, dtype=np.int64))

    def locate(self, consumed: int) -> tuple[int, int]:
        """Return the epoch, and the index in it, of the sample that follows `consumed` samples."""
        return divmod(consumed, self.length)

    def spans(self, positions: range) -> list[Span]:
        """Split a range of stream positions into spans within epochs."""
        found: list[Span] = []
        at = positions.start
        while at < positions.stop:
            epoch, start = self.locate(at)
            stop = min(self.length, start + positions.stop - at)
            found.append(Span(epoch, start, stop))
            at += stop - start
        return found

    def ids(self, span: Span) -> NDArray[np.int64]:
        """Sample ids, in order."""
        return self._look_up(span)[0]

    def places(self, span: Span) -> NDArray[np.int64]:
        """Return the samples' positions in the epoch's order over all samples, including skipped
        ones.
        """
        return self._look_up(span)[1]

    def _look_up(self, span: Span) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        epoch, first, ids, places = self._ahead
        if span.epoch != epoch or span.start < first or span.stop > first + len(ids):
            epoch, first = span.epoch, span.start
            numbers = np.arange(
                first, min(self.length, max(span.stop, first + _AHEAD)), dtype=np.int64
            )
            places = (
                numbers + np.searchsorted(self._kept_before(epoch), numbers, side="right")
                if len(self._skips)
                else numbers
            )
            ids = (
                Permutation(self.num_samples, self.seed, epoch)(places) if self.shuffle else places
            )
            self._ahead = (epoch, first, ids, places)
        inside = slice(span.start - first, span.stop - first)
        return ids[inside].copy(), places[inside].copy()

    def _kept_before(self, epoch: int) -> NDArray[np.int64]:
        """For each skipped sample in epoch order, count the samples before it that are
        not skipped.
        """
        if self._before[0] != epoch:
            places = self._skips.ids.astype(np.int64)
            if self.shuffle:
                order = Permutation(self.num_samples, self.seed, epoch)
                for start in range(0, len(places), _CHUNK):
                    places[start : start + _CHUNK] = order.inverse(places[start : start + _CHUNK])
                places.sort()
            places -= np.arange(len(places))
            self._before = (epoch, places)
        return self._before[1]
