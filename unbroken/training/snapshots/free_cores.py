"""Tell whether this process has CPU time to spare for work in the background.

`MemoryPolicy` asks before it lets a thread copy a snapshot during the next step. On busy cores,
that would slow training more than a copy at the boundary.
"""

from __future__ import annotations

import math
import os

import psutil

from unbroken.core.host import cgroups
from unbroken.core.ports import Clock
from unbroken.store.pipeline import rank_cores
from unbroken.worker.link import Ask, tell

MIN_IDLE_CORES = 0.25
"""With fewer, a thread of low priority could be kept waiting while it holds the GIL.

The waits of a rank on an accelerator spin, so each such rank needs this much for itself.
"""

PERIOD_S = 1.0


class FreeCores:
    """Measures the idle time of the cores that this process may use.

    Attributes:
        unclaimed: The cores that the `busy_threads` of the node's training leave over, but at
            least 1. CPU time in the background is divided by it, to estimate its delay.
    """

    def __init__(self, clock: Clock, *, busy_threads: int, on_accelerator: bool = False) -> None:
        self._clock = clock
        self._cpus = os.sched_getaffinity(0)
        quota = cgroups.limits().processors or math.inf
        self.unclaimed = max(1.0, min(len(self._cpus), quota) - busy_threads)
        # On accelerators, this is the number of ranks that share the cores.
        num_sharing = min(len(self._cpus), quota) / rank_cores() if on_accelerator else 1
        self._needed = MIN_IDLE_CORES * num_sharing
        # Idle cores are of no use beyond the cgroup's CPU quota.
        self._quota = quota if quota < len(self._cpus) else math.inf
        self._busy_threads = busy_threads
        self._used_s = cgroups.cpu_seconds()
        self._looked_s = clock.monotonic()
        self._idle_s = self._read_idle_s()
        self._exist = False
        self._were_standbys_starting = False
        self._standbys = "ready"  # until the launcher has been asked

    def exist(self) -> bool:
        """Return True if enough cores were idle in the last period."""
        now_s = self._clock.monotonic()
        if now_s - self._looked_s >= PERIOD_S:
            idle_s = self._read_idle_s()
            period_s = now_s - self._looked_s
            self._exist = (
                min((idle_s - self._idle_s) / period_s, self._unused_quota(period_s))
                >= self._needed
            )
            self._looked_s = now_s
            self._idle_s = idle_s
            self._ask_about_standbys()
        return self._exist

    def are_lent(self) -> bool:
        """Return True if the cores are *lent*: none was idle while hot standbys ran their set-up.

        The user has accepted the standbys' cost, so it must not make snapshots rarer.
        """
        return not self.exist() and self._were_standbys_starting

    def _ask_about_standbys(self) -> None:
        before = self._standbys
        if before != "none":
            launch = tell(Ask())
            self._standbys = "none" if launch is None else launch.standbys
        self._were_standbys_starting = "starting" in (before, self._standbys)

    def _unused_quota(self, period_s: float) -> float:
        """Return the cores that the cgroup has left unused.

        Its usage includes threads that spin, and excludes those that sleep.
        """
        if self._quota == math.inf:
            return math.inf
        before_s = self._used_s
        self._used_s = cgroups.cpu_seconds()
        if before_s is None or self._used_s is None:
            return self._quota - self._busy_threads
        return self._quota - (self._used_s - before_s) / period_s

    def _read_idle_s(self) -> float:
        """Return the total idle time of this process's cores.

        Low-priority threads, such as our own, count as idle unless training has a low priority too.
        """
        try:
            times = psutil.cpu_times(percpu=True)
        except (OSError, psutil.Error):
            return 0.0
        # A shorter list means that a container shows only its own cores, with other numbers.
        if len(times) > max(self._cpus):
            times = [times[cpu] for cpu in self._cpus]
        counts_nice = os.getpriority(os.PRIO_PROCESS, 0) <= 0
        return float(sum(one.idle + one.iowait + one.nice * counts_nice for one in times))
