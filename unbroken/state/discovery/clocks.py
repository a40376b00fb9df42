"""Recognize variables such as `t0 = time.time()`, which a restore gives a new clock reading.

A restored start time would count the downtime against a time limit, and `time.monotonic` has
another origin on another node. Names say little (`t0`, `last`), so a reading is recognized by its
value.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from datetime import datetime
from typing import Any

CLOCKS: dict[str, Callable[[], Any]] = {
    "time": time.time,  # noqa: TID251  the clock that the script reads
    "time_ns": time.time_ns,
    "monotonic": time.monotonic,  # which `perf_counter` reads too
    "datetime": datetime.now,
}


class Timers:
    """Tells which values were read from a clock since this object was created."""

    def __init__(self) -> None:
        self._began = {name: read() for name, read in CLOCKS.items()}
        self._others: set[str] = set()
        """The paths that have held a number that was no clock reading, and so are never timers.

        A growing sum may pass through the range of a clock.
        """

    def clock_of(self, path: str, value: Any) -> str | None:
        """Return the name of the clock that the variable or attribute at `path` was read from, or
        None.
        """
        if type(value) not in (float, int, datetime) or not value or path in self._others:
            return None
        if type(value) is datetime and value.tzinfo is not None:
            return None
        for name, began in self._began.items():
            if type(began) is type(value) and began <= value <= CLOCKS[name]():
                return name if _has_resolution_of(name, value) else None
        self._others.add(path)
        return None


def _has_resolution_of(clock: str, value: Any) -> bool:
    """Return True if a value in the clock's range also has the digits of a real reading.

    `time.monotonic` is the machine's uptime, which can be as small as a sum of training losses. But
    a reading has five to nine decimals. And unlike a sum of float32 values, it uses the lowest 16
    bits of the mantissa.
    """
    if clock == "time":
        return not value.is_integer()
    if clock != "monotonic":
        return True
    uses_low_bits = value / math.ulp(value) % (1 << 16) != 0
    return bool(uses_low_bits and round(value, 9) == value != round(value, 4))
