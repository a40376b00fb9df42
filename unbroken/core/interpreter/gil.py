"""Let a thread that copies memory get the GIL back quickly.

Such a thread needs the GIL for microseconds between two blocks. While another thread runs Python,
each of those times it would wait for the switch interval, which is 5 ms by default, or as long as
the copy of 50 MB.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

SWITCH_INTERVAL_S = 50e-6


class _Interval:
    """The process has one interval, so the last thread to leave puts the old one back."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._num_users = 0
        self._before_s = self._ours_s = 0.0

    def shorten(self) -> None:
        with self._lock:
            self._num_users += 1
            if self._num_users == 1:
                self._before_s = sys.getswitchinterval()
                sys.setswitchinterval(min(SWITCH_INTERVAL_S, self._before_s))
                self._ours_s = sys.getswitchinterval()

    def restore(self) -> None:
        with self._lock:
            self._num_users -= 1
            # The script may have chosen another meanwhile.
            if self._num_users == 0 and sys.getswitchinterval() == self._ours_s:
                # Python cuts the value to whole microseconds.
                sys.setswitchinterval(self._before_s + 0.5e-6)


_interval = _Interval()


@contextmanager
def prompt_switches() -> Iterator[None]:
    """Shorten the switch interval during the block. May be nested, and used by several threads."""
    _interval.shorten()
    try:
        yield
    finally:
        _interval.restore()
