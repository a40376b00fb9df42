"""Measure what an event costs another process."""

from __future__ import annotations

import contextlib
import re
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

RANKS_PER_NODE, NODES_PER_RACK = 8, 16
TIMEOUT_S = 900


class Meter:
    """`results` has the costs by event. The simulated nodes report each message to `count`."""

    def __init__(self, pid: int) -> None:
        self.results: dict[str, dict[str, float]] = {}
        self._pid = pid
        self._largest = self._sent = 0

    def count(self, size_bytes: int, *, is_sent: bool) -> None:
        """Count a message that the measured process has sent or received."""
        self._largest = max(self._largest, size_bytes)
        self._sent += size_bytes * is_sent

    @contextlib.contextmanager
    def event(self, name: str, *, rate_of: Callable[[], float] | None = None) -> Iterator[None]:
        """Measure the CPU time of all threads, or the share of a core by the clock `rate_of`.

        Peak memory covers earlier events too.
        """
        clock = ~self._pid << 3 | 2  # the kernel's id of that process's CPU clock
        self._largest = self._sent = 0
        now_s = rate_of or time.monotonic
        before_s, began_s = time.clock_gettime(clock), now_s()
        yield
        cpu_s, seconds = time.clock_gettime(clock) - before_s, now_s() - began_s
        peak_kb = int(
            re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{self._pid}/status").read_text())[0]
        )
        cost = (
            {"cores": cpu_s / seconds} if rate_of else {"cpu_s": cpu_s, "sent_mb": self._sent / 1e6}
        )
        cost |= {"largest_message_kb": self._largest / 1e3, "peak_memory_mb": peak_kb / 1e3}
        self.results[name] = {key: round(value, 2) for key, value in cost.items()}
        print(f"{name}: {self.results[name]} in {seconds:.1f} s", file=sys.stderr, flush=True)
