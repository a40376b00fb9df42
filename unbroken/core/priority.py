"""Lower the CPU priority of a process in a way that can be undone."""

from __future__ import annotations

import contextlib
import functools
import os
from concurrent.futures import ThreadPoolExecutor

from unbroken.core.os import descendants

LOWEST = 19


def lower_priority(pid: int) -> None:
    """Make a process and its descendants yield to the others.

    Linux lets only a privileged user take back a nice value. For anyone else, they merely stop
    preempting other processes.
    """
    _apply(pid, os.SCHED_BATCH, LOWEST if _can_undo_nice() else _own_nice())


def restore_priority(pid: int) -> None:
    """Give a process and its descendants the caller's priority."""
    _apply(pid, os.sched_getscheduler(0), _own_nice())


def _own_nice() -> int:
    return os.getpriority(os.PRIO_PROCESS, 0)


@functools.cache
def _can_undo_nice() -> bool:
    def attempt() -> None:
        before = _own_nice()
        os.setpriority(os.PRIO_PROCESS, 0, LOWEST)
        os.setpriority(os.PRIO_PROCESS, 0, before)

    with ThreadPoolExecutor(1) as executor:  # each thread has a value of its own
        return executor.submit(attempt).exception() is None


def _apply(pid: int, policy: int, nice: int) -> None:
    done: set[int] = set()
    while threads := _threads(pid) - done:  # one that starts meanwhile may inherit the old value
        done |= threads
        for thread in threads:
            with contextlib.suppress(OSError):
                os.sched_setscheduler(thread, policy, os.sched_param(0))
            with contextlib.suppress(OSError):
                os.setpriority(os.PRIO_PROCESS, thread, nice)


def _threads(pid: int) -> set[int]:
    found: set[int] = set()
    for process in (pid, *descendants(pid)):
        with contextlib.suppress(OSError):
            found.update(map(int, os.listdir(f"/proc/{process}/task")))
    return found
