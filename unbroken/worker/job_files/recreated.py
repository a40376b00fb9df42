"""Remove again what a repeated set-up has written, if the training had removed it.

A script saves `checkpoint-0` before its loop, and its rotation removes that in step 200. A restart
saves it again and resumes at step 500, where no code would remove it.

The path stays until the training is past the steps of all earlier starts, because the restart may
have to read it to get back to its position in the data. Meanwhile it has the time of the first
start, or a rotation by age would take it for the newest checkpoint and remove another one.
"""

from __future__ import annotations

import contextlib
import os
import shutil

from unbroken.worker.job_files.outputs import Outputs
from unbroken.worker.job_files.versions import below, remove, status_of
from unbroken.worker.record.entries import Removed, is_training
from unbroken.worker.record.history import History


class Recreated:
    """The paths that this process's set-ups have created, although a step had removed them."""

    def __init__(self, history: History, outputs: Outputs) -> None:
        self._outputs = outputs
        self._removed = {
            (entry.path, entry.section): entry.step
            for entry in history.entries(Removed)
            if is_training(entry.section)
        }
        """The step of the newest removal, for each path and training."""
        self._paths = {path for path, _ in self._removed}
        self._began_s = history.began_s
        self._created: set[str] = set()
        self._due: dict[str, list[object]] = {}
        """The paths to remove, each with its status at `begin_training`."""

    def created(self, path: str) -> None:
        """Note that the job has written a path which was not on the disk."""
        if path in self._paths:
            self._created.add(path)

    def begin_training(self, section: int) -> None:
        """Choose what `remove_again` removes: the paths that this training had removed."""
        due = {path for path in self._created if (path, section) in self._removed}
        self._created -= due
        self._due = {}
        for path in due:
            if not self._outputs.is_from(path, section):
                _backdate(path, self._began_s)
                self._due[path] = _version_of(path)

    def resume(self, section: int, step: int) -> None:
        """Spare what a step after the restored one has removed. Its repeat may decide otherwise."""
        self._due = {
            path: version
            for path, version in self._due.items()
            if self._removed[path, section] <= step
        }

    def remove_again(self) -> None:
        """Remove those paths, unless anything has written them since `begin_training`."""
        while self._due:
            path, version = self._due.popitem()
            if _version_of(path) != version:
                continue
            if os.path.isdir(path) and not os.path.islink(path):
                shutil.rmtree(path, ignore_errors=True)
            else:
                remove(path)


def _backdate(path: str, time_s: float) -> None:
    """Make a file or a tree no newer than a time. A link to older data keeps that data's time."""
    for one in (path, *below(path)):
        with contextlib.suppress(OSError):
            if os.lstat(one).st_mtime > time_s:
                os.utime(one, (time_s, time_s), follow_symlinks=False)


def _version_of(path: str) -> list[object]:
    statuses = map(status_of, (path, *sorted(below(path))))
    return [status and (status.st_ino, status.st_size, status.st_mtime_ns) for status in statuses]
