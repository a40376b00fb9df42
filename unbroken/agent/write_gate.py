"""Make a checkpoint's write give way. It pauses while the script saves its own files, and is
cancelled when the run's last snapshot replaces it.

The script's process announces its save (`own_save`) with a shared lock on a file next to the
agent's socket. That needs no connection, and a kill releases the lock. If the disk has no room for
both, the agent's write ends instead of pausing. The script then waits on a second lock until the
space is free again.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import threading
from collections.abc import Iterator

from unbroken.agent.channel import address
from unbroken.agent.disk_space import DiskSpace
from unbroken.core.errors import SaveFailed, StoreError
from unbroken.core.host.os import try_lock
from unbroken.core.ports import Clock, SystemClock
from unbroken.snapshot.slot_table import SnapshotId

POLL_S = 0.05

MAX_PAUSE_S = 600.0
"""A write gives way for this long after its first pause, so that a save that hangs cannot stop all
checkpoints.
"""

MAX_SPACE_WAIT_S = 20.0
_SPACE_SUFFIX = "-space"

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
                # A process that is forked meanwhile keeps the descriptor.
                stack.callback(fcntl.flock, fd, fcntl.LOCK_UN)
                _wait_for_space(path)
        yield


def _wait_for_space(path: str) -> None:
    clock = SystemClock()
    deadline_s = clock.monotonic() + MAX_SPACE_WAIT_S
    with open(path + _SPACE_SUFFIX, "rb") as file:  # it exists once the disk has been short
        while not try_lock(file.fileno()) and clock.monotonic() < deadline_s:
            clock.sleep(POLL_S)


class StorageFailed(SaveFailed):
    """The storage has no room for a write, or has failed it on another node."""


OUTAGES = (OSError, StoreError, StorageFailed)
"""After these errors, the same write may succeed later."""


class WriteGate:
    """Pauses or cancels a node's checkpoint write. Writers call `wait` before each chunk.

    Attributes:
        path: The agent's `lock_path`.
        space: The disk that the packs go to.
        cancelled: The snapshot that must not be written any further.
    """

    def __init__(self, clock: Clock) -> None:
        self.path = ""
        self.space: DiskSpace | None = None
        self._measure_at_s = 0.0
        self.cancelled: SnapshotId | None = None
        self._clock = clock
        self._paused: SnapshotId | None = None
        self._pause_until_s = 0.0
        self._probing = threading.Lock()  # one thread's probe must not look like a save to another

    def wait(self, snapshot: SnapshotId) -> None:
        """Return when the write of `snapshot` may continue.

        Raises SaveFailed if it is cancelled.
        """
        self._require_space()
        while snapshot != self.cancelled:
            if not self._is_script_saving():
                return
            # Fail instead of pausing, because a paused write would keep the space that it has used.
            if self.space is not None and self.space.is_short():
                raise SaveFailed(
                    "the disk is nearly full, so the write has given way to the script's own save"
                )
            if snapshot != self._paused:
                self._pause_until_s = self._clock.monotonic() + MAX_PAUSE_S
                self._paused = snapshot
            if self._clock.monotonic() >= self._pause_until_s:
                return
            self._clock.sleep(POLL_S)
        raise SaveFailed("the write was cancelled in favour of the run's last snapshot")

    @contextlib.contextmanager
    def using_space(self) -> Iterator[None]:
        """If the disk is short, hold the script's saves back during a write and the deletions that
        follow it.
        """
        with contextlib.ExitStack() as stack:
            if self.space is not None and self.space.is_short():
                with contextlib.suppress(OSError):
                    try_lock(stack.enter_context(open(self.path + _SPACE_SUFFIX, "ab")).fileno())
            yield

    def _require_space(self) -> None:
        now_s = self._clock.monotonic()
        if self.space is None or now_s < self._measure_at_s:
            return
        if self.space.is_full():
            raise StorageFailed(
                "No space left on device, apart from a margin for the job's own files"
            )
        self._measure_at_s = now_s + POLL_S

    def _is_script_saving(self) -> bool:
        with self._probing, contextlib.suppress(OSError), open(self.path, "rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    def close(self) -> None:
        """Remove the lock files."""
        for path in (self.path, self.path + _SPACE_SUFFIX):
            with contextlib.suppress(OSError):
                os.unlink(path)
