"""Measure how much a trailing snapshot lengthens a step on an accelerator.

Its kernels and copies compete with those of training, and no timer on the host shows that. Steps
with a snapshot (*trailed*) are therefore compared with the steps without one (*plain*) just before
them. If those take 1.00 s and the trailed ones 1.02 s, this *pair* has a difference of 0.02 s.

Steps also vary with their data, so the mean difference counts only once it stands out from its
standard error. `MemorySchedule` charges it to the snapshots' budget. It also leaves out a snapshot
after a *streak* of trailed steps, to get a plain one. The less certain the mean is, the shorter are
the streaks.
"""

from __future__ import annotations

import math
import statistics
from collections import deque

MIN_PAIRS = 5
TRIAL_PAIRS = 32
MAX_PAIRS = 128
RUN_STEPS = 8
"""A pair compares the medians of at most this many steps on each side."""

LARGE_SHARE = 0.03
"""While a cost of this share of a step could hide in the noise, steps with and without a snapshot
alternate, for up to `TRIAL_PAIRS` pairs.
"""

DOUBTFUL_STREAK = 8
LATER_STREAK = 100
"""The longest streak while the mean difference is doubtful, and once it is not."""

DOUBTFUL_ERRORS = 1.0
PROVEN_ERRORS = 1.5
"""A mean difference is doubtful above the first number of standard errors, and is charged in full
above the second.

A false charge leaves out snapshots, which makes more pairs, and so corrects itself.
"""

_OUTLIER_DEVIATIONS = 4.0


class Slowdown:
    """Compares each run of steps that snapshots have trailed with the plain steps before it.

    Attributes:
        seconds: The time that a snapshot adds to its step, or 0 if none can be shown.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self._differences_s: deque[float] = deque(maxlen=MAX_PAIRS)
        self._plain_s: deque[float] = deque(maxlen=RUN_STEPS)
        self._trailed_s: list[float] = []
        self._streak = 0
        self._longest_streak = 1

    @property
    def needs_plain_step(self) -> bool:
        """True if the step after the running one, which has a snapshot, should go without."""
        return self._streak + 1 >= self._longest_streak

    def add(self, step_s: float, *, was_trailed: bool) -> None:
        """Record the time from one boundary to the next."""
        if was_trailed and self._plain_s:
            self._trailed_s.append(step_s)
        if self._trailed_s and (not was_trailed or len(self._trailed_s) == RUN_STEPS):
            self._compare()
        if was_trailed:
            self._streak += 1
        else:
            self._streak = 0
            self._plain_s.append(step_s)

    def _compare(self) -> None:
        plain_s = statistics.median(self._plain_s)
        self._differences_s.append(statistics.median(self._trailed_s) - plain_s)
        self._plain_s.clear()
        self._trailed_s.clear()
        num_pairs = len(self._differences_s)
        if num_pairs < MIN_PAIRS:
            return

        mean_s, error_s = _robust_mean(list(self._differences_s))
        self.seconds = mean_s if mean_s > PROVEN_ERRORS * error_s else 0.0
        if num_pairs < TRIAL_PAIRS and 2 * error_s > LARGE_SHARE * plain_s:
            self._longest_streak = 1
        elif DOUBTFUL_ERRORS * error_s < mean_s <= PROVEN_ERRORS * error_s:
            self._longest_streak = DOUBTFUL_STREAK
        else:
            self._longest_streak = LATER_STREAK


def _robust_mean(values: list[float]) -> tuple[float, float]:
    """Return the mean and its standard error. Outliers, such as an evaluation, are clipped."""
    median = statistics.median(values)
    reach = _OUTLIER_DEVIATIONS * statistics.median(abs(one - median) for one in values)
    clipped = [min(max(one, median - reach), median + reach) for one in values]
    mean = statistics.fmean(clipped)
    variance = sum((one - mean) ** 2 for one in clipped) / (len(values) - 1)
    return mean, math.sqrt(variance / len(values))
