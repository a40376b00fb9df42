"""Let a preparation that was killed run again as if for the first time.

In `python prepare.py && python train.py`, the first program may write `train.bin` and `val.bin`
unless `train.bin` exists. If it is killed in between, a second attempt would skip the work. So that
attempt begins by setting aside all files that the killed one has created.

The record does not list what native code or a pool's workers have written. Such a *leftover* does
no harm if it is only overwritten. If the second attempt looks at one, or starts another program
that could, it is killed too. The launcher then lets no training begin (`preparations.py`).
A file in a shared cache is a leftover too: other jobs may be reading it, so it must not be moved.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import signal
import stat
from collections.abc import Callable

from unbroken.core.host.os import start_ticks, try_lock
from unbroken.core.log import logger
from unbroken.core.ports import SystemClock, unix_time, whole_environment
from unbroken.worker.job_files.classify import Kind, is_of_kind, parents
from unbroken.worker.job_files.versions import CLOCK_SKEW_S, below, status_of
from unbroken.worker.record.callers import is_importing_library, job_caller
from unbroken.worker.record.entries import Output, Removed, Started
from unbroken.worker.record.launch_record import LaunchRecord

KILLED_ATTEMPT = "UNBROKEN_KILLED_ATTEMPT"
"""The second attempt's pid and `start_ticks`, and when the killed attempt began and ended.

`expect_training` removes it.
"""

_CACHE_VARIABLE = re.compile(r"(^|_)CACHE(_|$)|^(HF|TORCH)_HOME$")


def begin_second_attempt(began_s: float) -> None:
    """Tell this process and its children of the killed attempt, which began at this time."""
    clock = SystemClock()
    clock.sleep(CLOCK_SKEW_S)  # a file server's clock may be ahead
    pid = os.getpid()
    os.environ[KILLED_ATTEMPT] = f"{pid} {start_ticks(pid)} {began_s} {unix_time(clock)}"
    clock.sleep(CLOCK_SKEW_S)  # or behind


def end_second_attempt(reason: str) -> None:
    """End the second attempt as the first one has ended. Any other process just goes on."""
    if not (attempt := os.environb.get(KILLED_ATTEMPT.encode())):
        return
    pid, ticks = map(int, attempt.split()[:2])
    if start_ticks(pid) == ticks:  # a child may outlive the attempt, whose pid is then free
        logger.warning(f"the killed preparation cannot be repeated safely, because {reason}")
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


class KilledAttempt:
    """What the killed attempt of this program has left. It does nothing in any other program."""

    def __init__(self, record: LaunchRecord) -> None:
        self._record = record
        attempt = os.environb.get(KILLED_ATTEMPT.encode(), b"0 0 0 0")
        self._pid, _, self._began_s, self._ended_s = map(float, attempt.split())

    @property
    def is_guarded(self) -> bool:
        """False for a program that turns out to train, whose set-up has rules of its own."""
        is_attempt = bool(self._pid) and KILLED_ATTEMPT.encode() in os.environb
        return is_attempt and not self._record.history.last_section

    def take_back(self, set_aside: Callable[[list[str]], None]) -> set[str]:
        """Clear away what the killed attempt has created, and return those paths."""
        if not self.is_guarded or self._pid != os.getpid():
            return set()
        entries = list(
            itertools.dropwhile(  # the script may have run the same program before
                lambda one: not (isinstance(one, Started) and one.time_s >= self._began_s),
                (line.entry for line in self._record.history.lines),
            )
        )
        created = {one.path for one in entries if isinstance(one, Output) and not one.existed}
        own = created - _in_shared_caches(created)
        folders = sorted(
            (path for path in own if os.path.isdir(path) and not os.path.islink(path)),
            reverse=True,
        )
        # Its new files may be all that is left of an input that it has moved or removed.
        removed = {one.path for one in entries if isinstance(one, Removed)} - created
        unknown = (path for folder in folders for path in below(folder) if path not in own)
        if path := min(removed, default=""):
            end_second_attempt(f"it has moved or removed {path}")
        elif saved := [path for path in own if is_of_kind(path, Kind.PROGRESS)]:
            end_second_attempt(f"{min(saved)} may be the checkpoint of an unknown framework")
        elif path := next(unknown, ""):
            end_second_attempt(f"it may have left {path} unfinished")
        elif path := min(filter(_is_held_lock, own), default=""):
            end_second_attempt(f"another process has locked {path}, and may be using its files")
        else:
            set_aside(sorted(filter(os.path.lexists, own.difference(folders))))
            for folder in folders:
                with contextlib.suppress(OSError):
                    os.rmdir(folder)
        return created

    def before_use(self, path: str, *, is_listed: bool = False) -> None:
        """Call through `LaunchRecord.call` before the job stats, reads, lists or extends a path."""
        if not (self.is_guarded and _is_programs_call()):
            return
        names = os.listdir(path) if is_listed and os.path.isdir(path) else []
        for one in filter(self._is_leftover, [path, *(os.path.join(path, x) for x in names)]):
            end_second_attempt(f"it looks at {one}, which it may have left unfinished")

    def before_program(self) -> None:
        """Call through `LaunchRecord.call` before the job starts another program."""
        if self.is_guarded and _is_programs_call():
            end_second_attempt("it starts another program, whose files are not known")

    def _is_leftover(self, path: str) -> bool:
        status = status_of(os.path.realpath(path)) if path else None
        if status is None or not self._began_s <= status.st_ctime <= self._ended_s:
            return False
        if stat.S_ISDIR(status.st_mode):  # anyone may have changed /tmp or the working directory
            return not (status.st_mode & stat.S_ISVTX or path in parents(os.getcwd() + os.sep))
        return stat.S_ISREG(status.st_mode) and not is_of_kind(path, Kind.LOCK, Kind.LOG)


def _in_shared_caches(paths: set[str]) -> set[str]:
    """Return the paths in `~/.cache`, `$HF_HOME` and the like.

    A lock does not count. It is never a leftover, so a program that finds it could skip its work.
    """
    caches = {
        os.path.abspath(os.path.expanduser(value))
        for name, value in whole_environment().items()
        if value and _CACHE_VARIABLE.search(name)
    }
    return {
        path
        for path in paths
        if (is_of_kind(path, Kind.LIBRARY) or not caches.isdisjoint((path, *parents(path))))
        and not is_of_kind(path, Kind.LOCK)
    }


def _is_held_lock(path: str) -> bool:
    if is_of_kind(path, Kind.LOCK) and os.path.isfile(path):
        with contextlib.suppress(OSError), open(path, "rb+") as file:
            return not try_lock(file.fileno(), required=False)
    return False


def _is_programs_call() -> bool:
    return job_caller() is not None and not is_importing_library()
