"""Kill the workers' descendants that left their process group, before the next attempt starts.

Processes in a worker's group are killed with it. The others have lost their parent, so they are
found by an environment entry that names this launch. The node agent lacks that entry, because it
must survive.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Collection, Iterable

from unbroken.core.host.os import descendants, processes_with, signal_process, wait_any
from unbroken.core.ports import Clock

GONE_WITHIN_S = 5.0
"""A killed process that survives this long is left to the caller."""


def end_strays(mark: str, spared: Collection[int], clock: Clock, below: int = 0) -> list[int]:
    """Kill every process with `mark` ("NAME=value") in its environment and wait for them.

    With `below`, only the descendants of that process. Returns the pids that did not exit.
    """
    deadline_s = clock.monotonic() + GONE_WITHIN_S
    while True:
        living = {}
        family = descendants(below) if below else None
        for pid, fd in processes_with(mark):
            if pid in spared or (family is not None and pid not in family):
                os.close(fd)
                continue
            living[pid] = fd
            signal_process(pid, fd, signal.SIGKILL)
        alive = wait_for_exits(living.values(), deadline_s - clock.monotonic(), clock)
        for fd in living.values():
            os.close(fd)
        if alive or not living:
            return [pid for pid, fd in living.items() if fd in alive]


def wait_for_exits(pidfds: Iterable[int], timeout_s: float, clock: Clock) -> set[int]:
    """Wait until these processes have exited.

    Returns the descriptors of those that are alive after the timeout.
    """
    alive, deadline_s = set(pidfds), clock.monotonic() + timeout_s
    while alive and (left_s := deadline_s - clock.monotonic()) > 0:
        alive.difference_update(wait_any(sorted(alive), left_s))
    return alive
