"""See in which order the processes of an attached command exit.

A script starts its ranks with `subprocess`. Rank 1 is killed, and 5 ms later the script kills rank
0. Both have the same exit code, so only the order names the rank that has failed.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import threading
from collections.abc import Callable, Collection

from unbroken.core.host.os import pidfd, signal_process


class MemberExits:
    """Holds a pidfd for each watched process. Any thread may call it."""

    def __init__(self) -> None:
        self._pidfds: dict[int, int] = {}
        self._epoll = select.epoll()  # unlike `poll`, it lists them in the order of the exits
        self._lock = threading.RLock()

    def __contains__(self, pid: int) -> bool:
        return pid in self._pidfds

    def fileno(self) -> int:
        """Return a descriptor that is readable from an exit until `collect`."""
        return self._epoll.fileno()

    def watch(self, pid: int) -> None:
        """Watch a process, unless it has been reaped already."""
        with self._lock, contextlib.suppress(ProcessLookupError):
            if pid not in self._pidfds:
                self._pidfds[pid] = pidfd(pid)
                self._epoll.register(self._pidfds[pid], select.EPOLLIN)

    def collect(
        self, living: Callable[[], Collection[int]], on_exits: Callable[[dict[int, int]], None]
    ) -> set[int]:
        """Return those of the `living` that have exited, and watch only the others from now on.

        `on_exits` gets the pidfds of the processes that have just exited, by pid, in that order.
        """
        with self._lock:
            wanted = set(living())
            for pid in wanted:
                self.watch(pid)
            pids = {fd: pid for pid, fd in self._pidfds.items()}
            ended = {pids[fd]: fd for fd, _ in self._epoll.poll(0)}
            on_exits(ended)
            for pid in ended.keys() | (self._pidfds.keys() - wanted):
                self._epoll.unregister(self._pidfds[pid])
                os.close(self._pidfds.pop(pid))
            return wanted - self._pidfds.keys()

    def send(self, pid: int, sig: signal.Signals) -> None:
        """Signal a process, if it is watched."""
        with self._lock:
            if pid in self._pidfds:
                signal_process(pid, self._pidfds[pid], sig)
