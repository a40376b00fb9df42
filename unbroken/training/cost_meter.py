"""Measure the CPU time that our hooks take on the training thread of an external loop.

Wall time would include the waits for the device and for slower ranks, which the script has too.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


class CostMeter:
    """Create it in the training thread. The calls of other threads are not measured.

    Attributes:
        steps_s: The time of the work at every step.
        snapshots_s: That of the boundaries, with step records, snapshots and their hold of the GIL.
    """

    def __init__(self) -> None:
        self.steps_s = 0.0
        self.snapshots_s = 0.0
        self._thread = threading.get_ident()
        self._began_s: float | None = None

    def measure(self, hook: Callable[[], T]) -> T:
        """Run a hook, which may call others."""
        if self._began_s is not None or threading.get_ident() != self._thread:
            return hook()
        self._began_s = time.thread_time()
        try:
            return hook()
        finally:
            self.steps_s += time.thread_time() - self._began_s
            self._began_s = None

    def boundary(self, work: Callable[[], T]) -> T:
        """Run the part of a hook that counts for the snapshots."""
        began_s = time.thread_time()
        result = self.leave_out(work)
        self.add(time.thread_time() - began_s)
        return result

    def leave_out(self, wait: Callable[[], T]) -> T:
        """Run a part of a hook that does not count, such as a wait in which a driver spins."""
        began_s = time.thread_time()
        result = wait()
        if self._began_s is not None:
            self._began_s += time.thread_time() - began_s
        return result

    def add(self, seconds: float) -> None:
        """Count time that a snapshot has taken from the training thread."""
        self.snapshots_s += seconds
