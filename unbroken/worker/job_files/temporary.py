"""Keep the temporary files that a training writes, because it may read them again.

    with tempfile.TemporaryDirectory() as folder:
        for epoch in range(6):
            ...
            if loss < lowest:
                torch.save(model.state_dict(), f"{folder}/best.pt")
        model.load_state_dict(torch.load(f"{folder}/best.pt"))

A restart restores `lowest`, so it needs that file too. Two things make it an ordinary output:

- The restart's set-up gets the same name from `tempfile`, if the training has written there.
- Each snapshot links or copies the file into the run folder, because an exception or a lost node
  takes it away. A restart puts it back before its first line.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections import Counter

from unbroken.worker.job_files.classify import parents
from unbroken.worker.job_files.versions import below, copy, link, make_private, remove, status_of
from unbroken.worker.record.entries import Timestamp
from unbroken.worker.record.launch_record import LaunchRecord

_PARTIAL = ".unbroken-kept-partial"


class TemporaryFiles:
    """The paths that the job has got from `tempfile` in one process, and what it writes there."""

    def __init__(self, record: LaunchRecord) -> None:
        self._record = record
        self.was_standby = record.process.is_standby
        self._num_calls: Counter[str] = Counter()
        self._calls: dict[str, str] = {}
        """The call that has made each path, or "" once that needs no entry in the record."""
        self._given: dict[str, str] = {}
        """The path that each call of a set-up has returned."""
        self._files: dict[str, tuple[int, int] | None] = {}
        """What the training has written, each with the size and the time of its kept version."""

    def made(self, path: str, site: str) -> str:
        """Return the name that the job gets in place of this new one."""
        call = ""
        if self._record.is_set_up():
            self._num_calls[site] += 1
            call = f"temporary {site} {self._num_calls[site]}"
            first = self._first_names().get(call, "")
            # The running job is using that path. See `has_other_names`.
            if first and not self._record.process.is_standby and _may_take(first):
                path = first
            self._given[call] = path
        else:  # each step may make one
            self._calls = {one: call for one, call in self._calls.items() if os.path.lexists(one)}
        self._calls[path] = call
        return path

    def written(self, path: str) -> None:
        """Note a file that the job writes in or after a training."""
        for made in self._calls.keys() & (path, *parents(path)) if self._calls else ():
            self._files.setdefault(path, None)
            if call := self._calls[made]:
                self._record.storage.add(Timestamp(call, made))
                self._calls[made] = ""

    def keep(self) -> list[str]:
        """Bring the run folder's versions up to date, and return the files that exist."""
        for path, kept in list(self._files.items()):
            status, target = status_of(path), self._folder() + path
            if status is None:
                del self._files[path]
                remove(target)
                continue
            now = status.st_size, status.st_mtime_ns
            if kept != now and make_private(self._folder()) and _duplicate(path, target):
                self._files[path] = now
        return list(self._files)

    def put_back(self, directory: str) -> None:
        """Give the kept files their names again. Call before the script's first line."""
        folder = self._folder(directory)
        for kept in below(folder) if _may_take(folder) else ():
            path = kept.removeprefix(folder)
            if os.path.isfile(kept) and not kept.endswith(_PARTIAL):
                self._files[path] = None
                if not os.path.lexists(path) and _has_no_foreign_folder(path):
                    _duplicate(kept, path)

    def resume(self, saved: list[str]) -> list[str]:
        """Take over a snapshot's result of `keep`. Returns the files that are gone."""
        self._files |= dict.fromkeys(saved)
        return [path for path in saved if not os.path.lexists(path)]

    def has_other_names(self) -> list[str]:
        """Return the paths of earlier starts that this set-up should have got, and has not."""
        first = self._first_names()
        return [path for call, path in first.items() if self._given.get(call, path) != path]

    def _first_names(self) -> dict[str, str]:
        entries = self._record.history.entries(Timestamp, rank=self._record.storage.rank)
        return {one.call: one.text for one in entries if one.call.startswith("temporary ")}

    def _folder(self, directory: str = "") -> str:
        storage = self._record.storage
        name = f"temporary-{self._record.process.program}-{storage.rank}"
        return os.path.join(storage.kept_folder(directory), name)


def _may_take(path: str) -> bool:
    """Return False if another user has taken this name, as anyone can in /tmp."""
    status = status_of(path)
    return status is None or (status.st_uid == os.geteuid() and not stat.S_ISLNK(status.st_mode))


def _has_no_foreign_folder(path: str) -> bool:
    """Check the folders above a path that anyone could have made, because their parent is open."""
    for folder in parents(path):
        parent = status_of(os.path.dirname(folder))
        is_open = parent is not None and bool(parent.st_mode & stat.S_IWOTH)
        if is_open and not _may_take(folder):
            return False
    return True


def _duplicate(source: str, target: str) -> bool:
    """Replace `target` in one step. Returns False if that has failed."""
    partial = target + _PARTIAL
    with contextlib.suppress(OSError):
        for folder in reversed(list(parents(target))):
            if not os.path.isdir(folder):
                os.mkdir(folder, 0o700)
        remove(partial)
        if link(source, partial) or copy(source, partial):
            os.replace(partial, target)
            remove(partial)  # a rename leaves both names if they are links to one file
            return True
    return False
