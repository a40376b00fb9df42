"""The clock by which an in-process run decides what it can afford.

The real one would let the machine choose the steps that get a snapshot, a record or a check. On
this one, time passes only when it is read, so those steps are the same on every machine. A step of
a tiny model takes a few milliseconds, as it does on a laptop. Timeouts stay on the real clock.

`pytest --clock-speed 10` and `--clock-speed 0.1` find the tests that rely on this pace by accident.
"""

import threading

from unbroken.core.ports import COST_CLOCK
from unbroken.training.snapshots.free_cores import FreeCores

READING_S = 1e-4


class CountingClock:
    """Each reading takes `reading_s`.

    Only the test's own thread moves the time, because other threads read it at moments of chance.
    """

    def __init__(self, reading_s):
        self.reading_s = reading_s
        self._now_s = 1000.0
        self._owner = threading.get_ident()
        self._own = threading.local()

    def monotonic(self):
        if threading.get_ident() != self._owner:
            return self._now_s + self.reading_s  # always later than what it was told of
        self._now_s += self.reading_s
        return self._now_s

    def thread_time(self):
        self.monotonic()
        self._own.spent_s = getattr(self._own, "spent_s", 0.0) + self.reading_s
        return self._own.spent_s

    def advance(self, seconds):
        """Let training time pass."""
        self._now_s += seconds


CLOCK = CountingClock(READING_S)
"""One for all tests, because a fixture's run may outlive a test."""


def use(patch, speed=1.0):
    """Replace the clock while this MonkeyPatch lasts."""
    patch.setattr(CLOCK, "reading_s", READING_S * speed)
    patch.setattr(COST_CLOCK, "monotonic", CLOCK.monotonic)
    patch.setattr(COST_CLOCK, "thread_time", CLOCK.thread_time)
    patch.setattr(COST_CLOCK, "process_time", CLOCK.thread_time)
    # Whether a core is idle depends on the machine too. None is, unless the test says so.
    patch.setattr(FreeCores, "_read_idle_s", lambda _: 0.0)
