"""Find a CPU that stays stuck in the kernel, which reports it again about twice a minute.

One report is normal after a virtual machine has been paused, and comes from all its CPUs at once.
"""

from __future__ import annotations

import re

from unbroken.health.records import Event

MIN_REPORTS = 3
WINDOW_S = 600.0

_LOCKUP = re.compile(r"soft lockup - CPU#(\d{1,4})\b")
_REMEDY = "Drain the node, and read the call trace in its kernel log."


class Lockups:
    """Follows the soft lockups of each CPU through one log."""

    def __init__(self) -> None:
        self._reports_s: dict[str, list[float]] = {}

    def parse_line(self, line: str, time_s: float) -> Event | None:
        """Return an event if this line shows that a lockup recurs.

        In a log without times, all reports count.
        """
        match = _LOCKUP.search(line)
        if match is None:
            return None
        earlier_s = self._reports_s.get(match[1], [])[-MIN_REPORTS:]
        recent_s = [one for one in earlier_s if 0 <= time_s - one <= WINDOW_S] + [time_s]
        self._reports_s[match[1]] = recent_s
        if len(recent_s) < MIN_REPORTS:
            return None
        return Event("host", "host", "suspect", "a CPU stays stuck in the kernel", _REMEDY)
