"""Measure how much a trailing snapshot lengthens a step on an accelerator.

Its kernels compete with those of training, and with one hardware queue training may wait behind its
copies. No timer on the host shows either. Neighbouring steps with and without a snapshot are
therefore compared. Steps also vary with their data, so only the part of the difference that stands
out from that noise is charged.
"""

from __future__ import annotations

import math
import statistics
from collections import deque

MIN_PAIRS = 5
MAX_PAIRS = 21

FIRST_STREAK = 8
LATER_STREAK = 100
"""After so many steps with a snapshot, one goes without for comparison.

The first applies until there are MIN_PAIRS.
"""

_MARGIN = 3.7
"""Two standard errors of a median, in median absolute deviations times the square root of the
number of values.
"""


class Slowdown:
    """Compares each step that a snapshot has trailed with the step before it, if that one had none.

    Attributes:
        seconds: The time that a snapshot adds to its step, or 0 if none can be shown.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self._differences_s: deque[float] = deque(maxlen=MAX_PAIRS)
        self._plain_s: float | None = None
        self._streak = 0

    @property
    def needs_plain_step(self) -> bool:
        """True if it is time for a step without a snapshot."""
        return self._streak >= (
            FIRST_STREAK if len(self._differences_s) < MIN_PAIRS else LATER_STREAK
        )

    def add(self, step_s: float, *, was_trailed: bool) -> None:
        """Record the time from one boundary to the next."""
        if not was_trailed:
            self._plain_s = step_s
            self._streak = 0
            return
        self._streak += 1
        if self._plain_s is None:
            return
        self._differences_s.append(step_s - self._plain_s)
        self._plain_s = None
        if len(self._differences_s) >= MIN_PAIRS:
            median_s = statistics.median(self._differences_s)
            deviation_s = statistics.median(abs(one - median_s) for one in self._differences_s)
            self.seconds = max(
                0.0, median_s - _MARGIN * deviation_s / math.sqrt(len(self._differences_s))
            )
