"""A file lock that allows only one agent per socket path.

If two agents of one run start on a node at the same time, the one that gets the lock listens, and
the other exits. The kernel releases the lock when its process exits, so a killed agent leaves
nothing to clean up.
"""

from __future__ import annotations

import os
import socket

from unbroken.core.host.os import try_lock
from unbroken.core.ports import Clock

RETRY_S = 0.05


class AgentLock:
    """Held from `take` on until `release`, or until the process ends."""

    def __init__(self) -> None:
        self._fd = -1

    def take(self, path: str, clock: Clock, wait_s: float = 0.0) -> bool:
        """Lock the socket path, waiting for an agent that is shutting down.

        Returns False if another agent serves it.

        A repeated call keeps the lock, or acquires it again if the lock file was removed or the
        path has changed.
        """
        fd = os.open(
            path.removesuffix(".sock") + ".lock",
            os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW,
            0o600,
        )
        if self._fd >= 0 and os.path.sameopenfile(fd, self._fd):
            os.close(fd)
            return True
        deadline_s = clock.monotonic() + wait_s
        while not try_lock(fd):
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as probe:
                answers = probe.connect_ex(path) == 0
            if answers or clock.monotonic() >= deadline_s:
                os.close(fd)
                return False
            clock.sleep(RETRY_S)
        self.release()
        self._fd = fd
        return True

    def release(self) -> None:
        """Unlock the path, if it is locked."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
