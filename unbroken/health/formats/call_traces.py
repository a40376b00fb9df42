"""Find in a kernel log the device driver in which a task hangs or the kernel crashed.

A line such as "blocked for more than 120 seconds" names no driver, but the call trace after it has
frames that end in "[nvidia]". `kernel_log.py` passes every line to `CallTraces`.
"""

from __future__ import annotations

import re

from unbroken.health.records import Event

MAX_TRACE_LINES = 150

_BOUNDARY = re.compile(
    r"(?P<hang>blocked (?:in I/O wait )?for more than \d+ sec|soft lockup - CPU|hard LOCKUP|"
    r"detected (?:expedited )?stall| state:D )|(?P<crash>BUG: (?:kernel NULL|unable to handle)|"
    r"kernel BUG at|general protection fault[:,]|Unable to handle kernel)|</TASK>|---\[ end trace|"
    r"WARNING: CPU|invoked oom-killer|page allocation failure"
)
_DRIVERS = (
    r"nvidia\w*|nv_peer_mem|gdrdrv|amd(?:gpu|kfd|ttm|_sched)|drv_\w+|ascend\w*|mlx[45]_\w+|"
    r"ib_(?:core|uverbs)|efa|bnxt_re"
)
_FRAME = re.compile(rf"(?P<guess>\? )?[\w.]+\+0x[0-9a-f]+/0x[0-9a-f]+ \[(?P<driver>{_DRIVERS})[] ]")
_REMEDY = "Check that the devices still answer. If they do not, drain and reboot the node."


class CallTraces:
    """Follows the lines of one log, in their order."""

    def __init__(self) -> None:
        self._problem: str | None = None
        self._lines_left = 0

    def parse_line(self, line: str) -> Event | None:
        """Return an event for the first frame of a trace that is in the driver of an accelerator or
        a network adapter.
        """
        if boundary := _BOUNDARY.search(line):
            self._problem = boundary.lastgroup
            self._lines_left = MAX_TRACE_LINES
        self._lines_left -= 1
        if self._problem is None or self._lines_left < 0:
            return None
        frame = _FRAME.search(line)
        # The kernel puts "?" before addresses that earlier calls left on the stack.
        if frame is None or frame["guess"]:
            return None
        what = "a task hangs" if self._problem == "hang" else "the kernel crashed"
        self._problem = None
        return Event(
            "driver", "host", "suspect", f"{what} in the {frame['driver']} driver", _REMEDY
        )
