"""Find spikes in a loss or a gradient norm.

`SpikeWatch` passes each step's values here, and acts on the result. A value is compared with the
*level*, the median of the last few values, which follows a falling curve. The *noise* is a quantile
of such differences. A noisy curve needs a wider margin even in units of its noise: it comes from
small batches, in which one odd sample gives heavy tails.

`python -m bench.campaigns.spikes` scores the rule on recorded curves.
"""

from __future__ import annotations

import operator
from typing import NamedTuple

from msgspec import Struct, field

WARMUP = 16
"""A start's first steps, which only teach the detector what is usual."""
WINDOW = 128
LEVEL_STEPS = 8
NOISE_QUANTILE = 0.75

SMOOTH_NOISE = 0.015
MAX_WIDENING = 4.0
"""Once the noise exceeds `SMOOTH_NOISE` of the level, the threshold grows in proportion, by at most
this factor.
"""

MIN_LOSS_RISE = 0.04
MIN_NORM_RISE = 9.0
"""A spike exceeds the level by at least this share of it.

The norm of a healthy run often grows severalfold for a step.
"""

HARD_BATCH_RISE = 0.2
HARD_BATCH_NORM_FACTOR = 2.0
"""A loss that rises by less than this share, with a gradient norm below this multiple of its level,
is only that of a harder batch.
"""

SEVERE_FACTOR = 10.0


class Rise(NamedTuple):
    """A value far above the `level` of the steps before it.

    It `is_severe` above `SEVERE_FACTOR` times the second largest value in the window.
    """

    value: float
    level: float
    is_severe: bool


class Curve(Struct):
    """The recent history of one quantity.

    Spikes enter the history too, so that a lasting rise soon stops counting as a spike.
    """

    min_rise: float
    values: list[float] = []
    deviations: list[float] = []

    @property
    def level(self) -> float:
        """The median of the last few values."""
        last = sorted(self.values[-LEVEL_STEPS:])
        middle = len(last) // 2
        return (last[middle] + last[~middle]) / 2

    def judge(self, value: float, threshold: float) -> Rise | None:
        """Return the rise if a finite value exceeds the level by `threshold` times the noise."""
        if len(self.values) < WARMUP:
            return None
        level = self.level
        rise = value - level
        if rise <= self.min_rise * abs(level):
            return None
        noise = _quantile(self.deviations, NOISE_QUANTILE)
        # A quantity that is mostly constant, such as a sparse reward, has no scale.
        if not noise or not level:
            return None
        if rise <= threshold * _widening(noise, abs(level)) * noise:
            return None
        # One earlier spike must not hide the next.
        second_largest = sorted(map(abs, self.values))[-2]
        return Rise(value, level, value > SEVERE_FACTOR * second_largest)

    def if_calm(self, values: list[float], threshold: float) -> Curve | None:
        """Return the curve after adding all these finite values, or None unless a quick test shows
        that `judge` would find no rise among them.
        """
        if not values:
            return self
        if len(self.values) < WARMUP:
            return None
        # Each new value's level is the median of the `LEVEL_STEPS` values before it.
        history = self.values[-LEVEL_STEPS:] + values
        windows = map(sorted, [history[at : at + LEVEL_STEPS] for at in range(len(values))])
        levels = [(one[LEVEL_STEPS // 2] + one[~(LEVEL_STEPS // 2)]) / 2 for one in windows]
        rises = list(map(operator.sub, values, levels))
        deviations = self.deviations + list(map(abs, rises))
        # No window of these deviations has a lower quantile, and less noise never widens the limit.
        noise = sorted(deviations)[int(NOISE_QUANTILE * len(self.deviations))]
        for rise, size in zip(rises, map(abs, levels), strict=True):
            may_spike = rise > self.min_rise * size and rise > threshold * noise
            if may_spike and (not size or rise > threshold * _widening(noise, size) * noise):
                return None
        return Curve(self.min_rise, (self.values + values)[-WINDOW:], deviations[-WINDOW:])

    def add(self, value: float) -> None:
        """Record the finite value of an applied step."""
        if self.values:
            self.deviations.append(abs(value - self.level))
        self.values.append(value)
        del self.values[:-WINDOW], self.deviations[:-WINDOW]


class SpikeDetector(Struct):
    """Watches the loss and the gradient norm. A step may lack either."""

    loss: Curve = field(default_factory=lambda: Curve(MIN_LOSS_RISE))
    norm: Curve = field(default_factory=lambda: Curve(MIN_NORM_RISE))

    def judge(self, loss: float | None, norm: float | None, threshold: float) -> dict[str, Rise]:
        """Return a step's spikes by the name of their quantity."""
        rises = {}
        if (
            loss is not None
            and (rise := self.loss.judge(loss, threshold))
            and not self._is_hard_batch(rise, norm)
        ):
            rises["loss"] = rise
        if norm is not None and (rise := self.norm.judge(norm, threshold)):
            rises["gradient norm"] = rise
        return rises

    def add(self, loss: float | None, norm: float | None) -> None:
        """Record an applied step."""
        if loss is not None:
            self.loss.add(loss)
        if norm is not None:
            self.norm.add(norm)

    def _is_hard_batch(self, rise: Rise, norm: float | None) -> bool:
        if norm is None or not self.norm.values:
            return False
        return (
            rise.value - rise.level < HARD_BATCH_RISE * abs(rise.level)
            and norm < HARD_BATCH_NORM_FACTOR * self.norm.level
        )


def _widening(noise: float, size: float) -> float:
    return min(max(1.0, noise / size / SMOOTH_NOISE), MAX_WIDENING)


def _quantile(values: list[float], share: float) -> float:
    return sorted(values)[int(share * len(values))]
