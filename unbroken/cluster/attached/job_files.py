"""Find the files that a job may have written, whether Python, native code or a child did it."""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import stat
from collections import deque
from collections.abc import Iterable, Iterator

from unbroken.cluster.attached.runs import RunNote
from unbroken.core.ports import SystemClock
from unbroken.worker.record.entries import Appended, Entry, Output, is_training
from unbroken.worker.record.outputs import parents

MAX_FILES = 100_000

SEARCH_S = 0.2
"""The time for folders that have not changed since the launch. They may hold a data set."""

MAX_NAMES = 256
"""How much of such a folder is listed, in search of newer ones."""

MAX_OTHERS = 10_000
"""The names that are looked at in newer folders which the launch record does not know."""

CLOCK_SKEW_S = 2.0

_NOT_OUTPUTS = ("__pycache__", "site-packages", "node_modules", "wandb", "mlruns")


class JobFiles:
    """What is known about the files of some trainings.

    Attributes:
        streams: The job has had them open for writing while it trained.
        logs: It has appended to them.
        is_complete: False once `find` has stopped at `MAX_FILES`.
    """

    def __init__(self) -> None:
        self.streams: set[str] = set()
        self.logs: set[str] = set()
        self.is_complete = True
        self._outputs: dict[str, set[Output]] = {}
        self._folders: set[str] = set()
        self._since_s = math.inf

    def add(self, note: RunNote, entries: Iterable[Entry]) -> None:
        self.streams |= note.streams
        self._folders |= note.folders
        self._since_s = min(self._since_s, note.launched_s or math.inf)
        real: dict[str, str] = {}

        def resolved(path: str) -> str:
            folder, name = os.path.split(path)
            if folder not in real:
                real[folder] = os.path.realpath(folder)
            return os.path.join(real[folder], name)

        for entry in {one for one in entries if isinstance(one, Output | Appended)}:
            if isinstance(entry, Output):
                self._outputs.setdefault(resolved(entry.path), set()).add(entry)
            else:
                self.logs.add(resolved(entry.path))

    def is_own(self, path: str) -> bool:
        """Return True if the job has certainly written this file. Others may be another job's."""
        return path in self._outputs or self.is_result(path)

    def is_result(self, path: str) -> bool:
        """Return True if the job has written this file after its first set-up."""
        if path in self.streams or path in self.logs:
            return True
        if any(output.phase for output in self._outputs.get(path, ())):
            return True
        return any(self.is_from_steps(parent) for parent in parents(path))

    def is_from_steps(self, path: str) -> bool:
        """Return True if only training has created this path, so no set-up overwrites it."""
        outputs = self._outputs.get(path, ())
        is_created = any(not output.existed for output in outputs)
        return is_created and all(is_training(output.phase) for output in outputs)

    def find(self, skipped: set[str], since_s: float = 0.0) -> dict[str, os.stat_result]:
        """Return the recorded files, and those near them that have changed since the launch.

        Args:
            skipped: Folders to leave out.
            since_s: Leave out all files that are older than this.
        """
        found: dict[str, os.stat_result] = {}
        for path, status in self._candidates(skipped):
            is_file = stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode)
            if is_file and status.st_ctime >= since_s - CLOCK_SKEW_S:
                found[path] = status
            if len(found) >= MAX_FILES:
                self.is_complete = False
                break
        return found

    def _candidates(self, skipped: set[str]) -> Iterator[tuple[str, os.stat_result]]:
        own: deque[str] = deque()
        seen = set(skipped)
        named = sorted({*self._outputs, *self.streams, *self.logs} - skipped)
        for path in named:
            if status := status_of(path):
                seen.add(path)
                # A data set may be mapped for writing, and never change.
                if path not in self.streams or status.st_mtime >= self._since_s - CLOCK_SKEW_S:
                    yield path, status
                if stat.S_ISDIR(status.st_mode):
                    own.append(path)

        # Nearest first: the job's own folders, then changed ones, then the others.
        changed = deque(dict.fromkeys([*map(os.path.dirname, named), *sorted(self._folders)]))
        changed = deque(folder for folder in changed if folder not in seen and _is_private(folder))
        seen.update(changed)
        unchanged: deque[str] = deque()
        clock = SystemClock()
        deadline_s = math.inf
        num_others = 0
        while own or changed or (unchanged and clock.monotonic() < deadline_s):
            queue = own or changed or unchanged
            limit = MAX_FILES if own else MAX_OTHERS - num_others
            if queue is unchanged:
                deadline_s = min(deadline_s, clock.monotonic() + SEARCH_S)
                limit = MAX_NAMES
            for entry in _listed(queue.popleft(), limit, seen):
                seen.add(entry.path)
                if queue is changed:
                    num_others += 1
                if (status := status_of(entry.path)) is None:
                    continue
                is_new = status.st_ctime >= self._since_s - CLOCK_SKEW_S
                is_renamed = is_new and status.st_mtime < self._since_s - CLOCK_SKEW_S
                if not stat.S_ISDIR(status.st_mode):
                    if is_new or queue is own:
                        yield entry.path, status
                elif queue is own or is_renamed:  # as by `mv out out.old`
                    own.append(entry.path)
                elif not entry.name.startswith(".") and entry.name not in _NOT_OUTPUTS:
                    (changed if is_new else unchanged).append(entry.path)


def _is_private(folder: str) -> bool:
    """One output in a folder such as /tmp does not make all the others the job's."""
    status = status_of(folder)
    return status is not None and not status.st_mode & stat.S_ISVTX and folder != os.sep


def _listed(folder: str, limit: int, seen: set[str]) -> list[os.DirEntry[str]]:
    """List a folder, unless it is ours."""
    with contextlib.suppress(OSError), os.scandir(folder) as entries:
        new = (one for one in entries if one.path not in seen and ".unbroken-kept" not in one.name)
        listed = list(itertools.islice(new, limit))
        is_run = {"run.json", "writer.json"} <= {entry.name for entry in listed}
        return [] if is_run else listed
    return []


def status_of(path: str) -> os.stat_result | None:
    try:
        return os.lstat(path)
    except OSError:
        return None


def open_for_writing(pids: Iterable[int]) -> set[str]:
    """Return the regular files that these processes may write through an open descriptor."""
    paths = set()
    for pid in pids:
        with contextlib.suppress(OSError), os.scandir(f"/proc/{pid}/fd") as entries:
            for entry in entries:
                with contextlib.suppress(OSError):
                    path = os.readlink(entry.path)
                    is_writable = os.lstat(entry.path).st_mode & stat.S_IWUSR
                    if is_writable and not path.startswith("/dev/") and os.path.isfile(path):
                        paths.add(path)
    return paths
