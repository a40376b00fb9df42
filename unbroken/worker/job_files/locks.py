"""Remove the lock files that our dead processes have left, and name any other that blocks a set-up.

Some locks are only a path. Its creator holds the lock, and removing the path releases the lock.
The kernel does not free such a lock when its holder dies. For example, torch creates `lock` while
it builds a C++ extension. If that rank is killed, each restart would wait for the file for ever.

1. When the job creates such a path, its process adds it to a list on this host. The process keeps
   an `flock` on that list, which the kernel does free, however the process dies.
2. A later process looks for lists without an `flock`, and removes their locks. It does so at its
   start, and whenever it finds a lock taken. A path that has been created anew since stays.
3. A set-up that still waits after `WARN_AFTER_S` names the lock. Its holder may be another job, or
   a process on another host, so only a person can decide to remove it.
"""

from __future__ import annotations

import _thread
import atexit
import contextlib
import fcntl
import glob
import os
import shutil
import stat
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from types import FrameType
from typing import IO, Any

import msgspec
from msgspec import Struct

from unbroken.core.host.os import birth_time_ns, try_lock
from unbroken.core.log import logger
from unbroken.core.ports import Clock, SystemClock
from unbroken.worker.job_files.classify import Kind, is_of_kind
from unbroken.worker.job_files.versions import below, remove, status_of
from unbroken.worker.record.callers import calling_module

REMOVED = "Removed the lock {path}, because the process that held it has ended."
WAITING = (
    "the set-up has waited {seconds:.0f} s for the lock {path}, which no process of this "
    "job holds on this host. If no other job or node is using it, remove it"
)

WARN_AFTER_S = 15.0
"""A set-up that has waited this long for another job's lock names it in a warning."""
LOOK_S = 1.0
MAX_IDLE_SHARE = 0.2
"""A process that uses more of a core than this is working, and does not wait for the lock."""

MIN_POLLS = 3
"""Any path counts as a lock once a set-up has failed to create it so many times in a row."""

MAX_LOCK_BYTES = 4096
"""A lock holds at most a pid or a host's name. Anything larger is data, such as `uv.lock`."""

MAX_LISTED = 64
"""A process lists no more paths than this, or twice as many if the others are surely locks."""
FILLED_WITHIN_NS = 2 * 10**9
"""A holder writes its pid into a new lock within this time, and then leaves the lock alone."""

_LOCK_MODULES = ("torch.utils.file_baton.", "filelock.", "lockfile.")
_KERNEL_LOCK_MODULES = ("filelock._native", "filelock._unix")
"""These take an `flock`, which ends with its holder. Their files stay on purpose. MosaicML
Streaming tells by them which names in shared memory an earlier process has used.
"""


class HeldLock(Struct):
    """A path that a process has created exclusively.

    Attributes:
        inode, birth_ns, changed_ns: Tell it from a later path of the same name. `birth_ns` is 0 on
            a file system without that time.
        is_sure: Its name or its creator shows that it is a lock. Any other path may be the mark of
            work that is done, and is removed only if a set-up polls it.
    """

    inode: int
    birth_ns: int
    changed_ns: int
    is_sure: bool

    def is_at(self, path: str) -> bool:
        """Return True if the path is still this very lock."""
        status = status_of(path)
        if status is None or status.st_ino != self.inode or not is_lock_sized(path):
            return False
        if self.birth_ns:  # ext4 gives the next file the inode of a removed one
            return birth_time_ns(path) == self.birth_ns
        return status.st_ctime_ns - self.changed_ns <= FILLED_WITHIN_NS


class LockList(Struct):
    """The locks of one process, by path. The list lives only on its host, and is no format.

    Attributes:
        has_exited: The program has ended in good order, and so has left these paths on purpose.
    """

    launch: str
    command: str
    locks: dict[str, HeldLock]
    has_exited: bool = False


@dataclass
class _Wait:
    """The attempts of this process to take one lock."""

    path: str
    is_sure: bool
    began_s: float
    cpu_s: float
    failed_s: float
    num_failures: int = 0
    is_watched: bool = False


class Locks:
    """The locks that one process holds, and the one that it waits for.

    Args:
        folder: Has the lists of all our processes on this host.
        launch, command: Name this launch, and this program with its arguments.
        call: Runs our own code with the hooks off.

    Attributes:
        is_cut_short: The training has stopped before its end, so the program will run again.
    """

    def __init__(self, folder: str, launch: str, command: str, call: Callable[..., Any]) -> None:
        self._folder = folder
        self._call = call
        self._own = LockList(launch, command, {})
        self._file: IO[bytes] | None = None
        self._pid = os.getpid()
        self._mutex = threading.Lock()
        self._wait: _Wait | None = None
        self.clock: Clock = SystemClock()
        self.is_cut_short = False
        atexit.register(call, self._at_exit)

    # Holding

    def taken(self, path: str, *, is_sure: bool) -> None:
        """List a path that this process has just created exclusively."""
        self._forget_parent()
        if self._wait is not None and self._wait.path == path:
            self._wait = None
        status = status_of(path)
        if status is not None and len(self._own.locks) < MAX_LISTED * (1 + is_sure):
            held = HeldLock(status.st_ino, birth_time_ns(path), status.st_ctime_ns, is_sure)
            self._own.locks[path] = held
            self._write()

    def holds(self, path: str) -> bool:
        """Return True if this process has listed the path, and it is surely a lock."""
        return path in self._own.locks and self._own.locks[path].is_sure

    @property
    def holds_any(self) -> bool:
        """True if this process has listed any path."""
        return bool(self._own.locks)

    def released(self, path: str) -> None:
        """Take a path off the list, after its removal."""
        self._forget_parent()
        if self._own.locks.pop(path, None) is not None:
            self._write()

    def end_set_up(self) -> None:
        """Stop waiting, and forget the paths that no set-up has treated as locks."""
        self._wait = None
        if any(not held.is_sure for held in self._own.locks.values()):
            self._own.locks = {path: one for path, one in self._own.locks.items() if one.is_sure}
            self._write()

    def close(self) -> None:
        """Give the list up, as the end of the process does."""
        self._wait = None
        if self._file is not None:
            self._file.close()
            self._file = None

    def _forget_parent(self) -> None:
        """Begin an own list in a forked child, such as a loader's worker."""
        if os.getpid() != self._pid:
            self._pid = os.getpid()
            self._mutex = threading.Lock()
            self._own.locks = {}
            self.close()

    def _write(self) -> None:
        # Without a list, the lock is still named by a set-up that waits for it.
        with self._mutex, contextlib.suppress(OSError):
            if self._file is None:
                os.makedirs(self._folder, exist_ok=True)
                name = f"{self._folder}/{self._pid}-{os.urandom(4).hex()}"
                self._file = open(name, "xb", buffering=0)  # noqa: SIM115
                fcntl.flock(self._file, fcntl.LOCK_EX)
            if self._own.locks:  # a reader ignores the rest of a longer line from before
                os.pwrite(self._file.fileno(), msgspec.json.encode(self._own) + b"\n", 0)
            else:
                remove(self._file.name)
                self._file.close()
                self._file = None

    def _at_exit(self) -> None:
        has_failed = self.is_cut_short or hasattr(sys, "last_value")
        if os.getpid() == self._pid and self._file is not None and not has_failed:
            self._own.has_exited = True
            self._write()

    # The locks of dead processes

    def remove_stale(self, wanted: str = "", *, is_polled: bool = False) -> bool:
        """Remove the locks of dead processes. Returns True if any was removed.

        Args:
            wanted: The lock that this process has found taken, whichever program has left it.
                Without it, all locks of this launch and of this command are removed.
            is_polled: The set-up keeps trying to create `wanted`, so that is a lock by any name.
        """
        has_removed = False
        for name, found, is_alive in self._lists():
            if is_alive:
                continue
            is_same_launch = found.launch == self._own.launch
            is_same_command = found.command == self._own.command
            # A restart must not find what its first attempt has created, even on purpose.
            is_stale = not found.has_exited or (is_same_launch and is_same_command)
            is_needed = False
            for path, held in found.locks.items():
                if not held.is_at(path):
                    continue
                is_meant = path == wanted if wanted else is_same_launch or is_same_command
                if is_stale and is_meant and (held.is_sure or is_polled):
                    has_removed |= _remove_lock(path)
                else:
                    is_needed |= is_same_launch or (held.is_sure and not found.has_exited)
            if not is_needed:
                remove(name)
        return has_removed

    def _lists(self) -> Iterator[tuple[str, LockList, bool]]:
        """Yield the file of each list on this host, its content, and whether its process lives.

        Only one process does this at a time. A rank that went ahead of the removal would take the
        lock's end for a sign that the extension is built.
        """
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            folder = os.open(self._folder, os.O_RDONLY)
            stack.callback(os.close, folder)
            fcntl.flock(folder, fcntl.LOCK_EX)
            for name in glob.glob(f"{glob.escape(self._folder)}/*-*"):
                with contextlib.suppress(OSError, msgspec.DecodeError), open(name, "rb+") as file:
                    is_alive = not try_lock(file.fileno())
                    yield name, msgspec.json.decode(file.readline(), type=LockList), is_alive

    # Waiting

    def found_taken(self, path: str, *, is_sure: bool) -> None:
        """Note that the set-up could not create a path, and begin to watch if it may be waiting."""
        now_s = self.clock.monotonic()
        wait = self._wait
        if wait is None or wait.path != path:
            wait = self._wait = _Wait(path, is_sure, now_s, time.process_time(), now_s)
        wait.num_failures += 1
        wait.failed_s = now_s
        if not wait.is_watched and (is_sure or wait.num_failures >= MIN_POLLS):
            wait.is_watched = True
            # torch tries only once, and then polls `os.path.exists`, which has no hook.
            with contextlib.suppress(RuntimeError):  # the job has used up its limit on threads
                _thread.start_new_thread(self._watch, (wait,))

    def _watch(self, wait: _Wait) -> None:
        while self._wait is wait:
            threading.Event().wait(LOOK_S)
            if self._wait is wait and not self._call(self.review_wait):
                return

    def review_wait(self) -> bool:
        """Free or name the lock that the set-up waits for. Returns True to be called again."""
        wait = self._wait
        if wait is None:
            return False
        now_s = self.clock.monotonic()
        waited_s = now_s - wait.began_s
        # A script may also look at a mark a few times, and then go on.
        is_polled = wait.failed_s - wait.began_s >= LOOK_S and wait.num_failures >= MIN_POLLS
        is_polled = is_polled and now_s - wait.failed_s < WARN_AFTER_S
        self.remove_stale(wait.path, is_polled=is_polled)
        if not os.path.lexists(wait.path):
            self._wait = None
            return False
        if waited_s < WARN_AFTER_S:
            return True
        is_idle = time.process_time() - wait.cpu_s < MAX_IDLE_SHARE * waited_s
        if wait.is_sure:
            is_waiting = is_polled or is_idle
        else:  # a loop over shards may try to make its output folder again and again
            is_waiting = is_polled and is_idle and is_lock_sized(wait.path)
        if not is_waiting or self._is_held_by_job(wait.path):  # another rank is still building
            return True
        logger.warning(WAITING.format(seconds=waited_s, path=wait.path))
        return False

    def _is_held_by_job(self, path: str) -> bool:
        return any(
            is_alive and found.launch == self._own.launch and path in found.locks
            for _, found, is_alive in list(self._lists())
        )


def is_lock(path: str) -> bool | None:
    """Tell whether the caller is taking a lock, as it creates this path exclusively.

    Returns None if the call cannot be a lock's: it is our own, accepts an existing folder, has made
    up a temporary name, or creates the file for an `flock`.
    """
    module = calling_module()
    if module.startswith(("unbroken.", "tempfile.")):
        return None
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and f"{frame.f_globals.get('__name__')}." != module:
        if frame.f_code.co_name in ("makedirs", "mkdir") and frame.f_locals.get("exist_ok"):
            return None
        frame = frame.f_back
    while frame is not None and (name := str(frame.f_globals.get("__name__"))).startswith(
        "filelock"
    ):
        if name.startswith(_KERNEL_LOCK_MODULES):
            return None
        frame = frame.f_back
    return module.startswith(_LOCK_MODULES) or is_of_kind(path, Kind.LOCK)


def is_lock_sized(path: str) -> bool:
    """Return True if a file, or all that a folder holds, is too small to be data."""
    size = 0
    for number, one in enumerate([path] if not os.path.isdir(path) else below(path)):
        status = status_of(one)
        size += 0 if status is None else status.st_size
        if size > MAX_LOCK_BYTES or number >= MAX_LISTED or os.path.isdir(one):
            return False
    return True


def _remove_lock(path: str) -> bool:
    status = status_of(path)
    if status is not None and stat.S_ISDIR(status.st_mode):
        shutil.rmtree(path, ignore_errors=True)
    else:
        remove(path)
    if os.path.lexists(path):
        return False
    logger.info(REMOVED.format(path=path))
    return True
