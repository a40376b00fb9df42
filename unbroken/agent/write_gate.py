"""Let a checkpoint's write give way: it pauses while the script saves its own files, and ends when a newer snapshot replaces it.

A script announces its save with a shared lock on a file next to the agent's socket. That needs no connection, and a kill releases it.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import threading
from collections.abc import Iterator

from unbroken.agent.channel import address
from unbroken.core.errors import SaveFailed
from unbroken.core.ports import Clock
from unbroken.snapshot.slot_table import SnapshotId

POLL_S = 0.05

MAX_PAUSE_S = 600.0
"""A write gives way for this long after its first pause, so that a save that hangs cannot stop all checkpoints."""

_lock_paths: set[str] = set()


def lock_path(directory: str, lineage: str, first_rank: int) -> str:
    """Return the file that an agent's workers lock while they save."""
    return address(directory, lineage, first_rank).removesuffix(".sock") + ".saving"


def announce_saves_to(path: str) -> None:
    """Make `own_save` in this process pause the agent with this `lock_path`."""
    _lock_paths.add(path)


@contextlib.contextmanager
def own_save() -> Iterator[None]:
    """Pause the checkpoint writes of this process's agents during the block. May be nested."""
    with contextlib.ExitStack() as stack:
        for path in list(_lock_paths):
            with contextlib.suppress(OSError):  # the save then shares the bandwidth
                fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
                stack.callback(os.close, fd)
                fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
                stack.callback(fcntl.flock, fd, fcntl.LOCK_UN)  # a process that is forked meanwhile keeps the descriptor
        yield


class WriteGate:
    """The threads that write a node's packs pass it before each chunk.

    Attributes:
        path: The agent's `lock_path`.
        cancelled: The snapshot that must not be written any further.
    """

    def __init__(self, clock: Clock) -> None:
        self.path = ""
        self.cancelled: SnapshotId | None = None
        self._clock = clock
        self._paused: SnapshotId | None = None
        self._pause_until_s = 0.0
        self._probing = threading.Lock()  # one thread's probe must not look like a save to another

    def wait(self, snapshot: SnapshotId) -> None:
        """Return when the write of `snapshot` may continue. Raises SaveFailed if it is cancelled."""
        while snapshot != self.cancelled:
            if not self._is_script_saving():
                return
            if snapshot != self._paused:
                self._pause_until_s, self._paused = self._clock.monotonic() + MAX_PAUSE_S, snapshot
            if self._clock.monotonic() >= self._pause_until_s:
                return
            self._clock.sleep(POLL_S)
        raise SaveFailed("the write was cancelled in favour of the run's last snapshot")

    def _is_script_saving(self) -> bool:
        with self._probing, contextlib.suppress(OSError), open(self.path, "rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    def close(self) -> None:
        """Remove the lock file."""
        with contextlib.suppress(OSError):
            os.unlink(self.path)
