"""Decide when a process may begin background work.

The rule for all background work is that it gets the CPU time that training leaves. Threads, such as
those that write a checkpoint or the archive, follow it by their priority (`yield_to_others`). The
fork server and the standbys cannot, because workers are made from them, and only root can raise a
priority again. So they wait until the workers leave a core unused.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

import psutil

from unbroken.core.host import cgroups
from unbroken.core.host.os import descendants
from unbroken.core.ports import Clock

SPARE_CORES = 0.75
"""With less, one more busy process makes each parallel kernel wait for its slowest thread."""

PATIENCE_S = 60.0
"""Workers that never leave a core would otherwise never get a quick restart."""


class SpareCore:
    """Measures the workers' use of the cores, from one call to the next."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._looked_s = clock.monotonic()
        self._used_s: dict[int, float] = {}

    def allows(self, workers: Iterable[int], *, waited_s: float) -> bool:
        """Return True if background work may begin beside these processes and their children.

        `waited_s` is the time since they have started.
        """
        if waited_s >= PATIENCE_S:
            return True
        before_s, self._used_s = self._used_s, _cpu_seconds(workers)
        now_s = self._clock.monotonic()
        period_s, self._looked_s = now_s - self._looked_s, now_s
        if not before_s.keys() & self._used_s.keys():  # they are new, so their use is not known
            return False
        used_s = sum(seconds - before_s.get(pid, 0.0) for pid, seconds in self._used_s.items())
        return used_s <= (cgroups.usable_cores() - SPARE_CORES) * period_s


def _cpu_seconds(workers: Iterable[int]) -> dict[int, float]:
    found = {}
    for pid in (pid for worker in workers for pid in (worker, *descendants(worker))):
        with contextlib.suppress(psutil.Error):
            times = psutil.Process(pid).cpu_times()
            found[pid] = times.user + times.system
    return found
