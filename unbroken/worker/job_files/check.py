"""Under `unbroken check`, list the files that an attached program changes, and put them back after.

`unbroken check` runs the user's command a few times for a few steps. Each such run is a *trial*. It
must not cost the user the `out/best.pt` of a real training.

The program writes where it always does. Before it empties, replaces or removes an earlier file, a
copy is kept. So it is of each file that the program names in a command, such as `cp a.pt best.pt`.

An earlier file that it appends to may be another job's too, so only the program's own rows are
taken out again. One that it changes in place stays as it is.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import filecmp
import hashlib
import os
import re
import shutil
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import msgspec

from unbroken.core.launch.trial import PROGRESS, Trial
from unbroken.worker.job_files.classify import Kind, is_of_kind
from unbroken.worker.job_files.versions import SMALL_BYTES, VersionStore, put_back
from unbroken.worker.record.storage import decoded

_WORD = re.compile(r"""[^\s"'=;&|<>()\0]+""")


class Change(msgspec.Struct):
    """One path that a trial has changed.

    Attributes:
        existed: It was there before the first trial.
        is_output: A training or a restart's set-up has written it, so it is no cache.
    """

    path: bytes
    existed: bool
    is_output: bool = False


class _Rows(msgspec.Struct, array_like=True):
    """One write to the end of a file."""

    path: bytes
    offset: int
    text: bytes


class ChangedFiles:
    """The list in `folder`, which all processes of all trials share."""

    def __init__(self, folder: str) -> None:
        self._folder = Path(folder)
        self._store = VersionStore(folder)

    def before_change(self, path: str, *, destroys: bool, is_output: bool) -> None:
        """List a path that is about to change.

        Args:
            path: The file or folder.
            destroys: Its content is about to be lost, so a copy is kept first.
            is_output: See `Change`.
        """
        with open(self._folder / "lock", "ab") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            change = self._read(path)
            if change is None:
                above = filter(None, (self._read(str(parent)) for parent in Path(path).parents))
                existed = os.path.lexists(path) and all(folder.existed for folder in above)
                if existed and not (destroys and self._keep(path)):
                    return
                change = Change(os.fsencode(path), existed)
            change.is_output |= is_output
            self._entry(path, "new").write_bytes(msgspec.msgpack.encode(change))
            self._entry(path, "new").replace(self._entry(path, "change"))

    def appended(self, path: str, offset: int, text: bytes) -> None:
        """Note that a trial has added text to a file, at this offset."""
        if self._entry(path, "change").exists():  # it is put back or removed as a whole
            return
        with open(self._entry(path, "rows"), "ab") as rows:
            rows.write(msgspec.json.encode(_Rows(os.fsencode(path), offset, text)) + b"\n")

    def changes(self) -> dict[str, Change]:
        """Return the changes by path, each folder after its content."""
        entries = (entry.read_bytes() for entry in self._folder.glob("*.change"))
        found = (msgspec.msgpack.decode(entry, type=Change) for entry in entries)
        return dict(sorted(((os.fsdecode(one.path), one) for one in found), reverse=True))

    def put_back(self, *, keeps_caches: bool) -> None:
        """Undo the changes and remove the list. A new folder stays if it has unlisted files.

        With `keeps_caches`, the new files that only the first set-up has written stay too.
        """
        changes = self.changes()
        for path, change in changes.items():
            if not change.existed and (change.is_output or not keeps_caches or _is_folder(path)):
                with contextlib.suppress(OSError):
                    (os.rmdir if _is_folder(path) else os.remove)(path)
        for path in (path for path, change in changes.items() if change.existed):
            kept = self._store.entry(path)
            if not os.path.lexists(kept.copy):
                os.makedirs(path, exist_ok=True)
            elif change.is_output or not _has_same_bytes(path, kept.copy):
                put_back(kept)
        for entry in self._folder.glob("*.rows"):
            if writes := list(decoded(entry.read_bytes(), _Rows)):
                _take_out(writes)
        shutil.rmtree(self._folder)

    def _keep(self, path: str) -> bool:
        """Copy a file. Returns False for a pipe or a device, which cannot be put back."""
        if not os.path.isfile(path) and not os.path.islink(path):
            return os.path.isdir(path)
        if not self._store.add_copy(self._store.entry(path)):
            raise OSError(errno.ENOSPC, "unbroken check cannot keep a copy of this file", path)
        return True

    def _read(self, path: str) -> Change | None:
        entry = self._entry(path, "change")
        return msgspec.msgpack.decode(entry.read_bytes(), type=Change) if entry.exists() else None

    def _entry(self, path: str, suffix: str) -> Path:
        return self._folder / f"{hashlib.sha256(os.fsencode(path)).hexdigest()[:32]}.{suffix}"


class _Watcher:
    """The audit hook of one process."""

    def __init__(self, trial: Trial, has_trained: Callable[[], bool]) -> None:
        self._has_trained = has_trained
        self.files = ChangedFiles(trial.files)
        self._is_restart = not trial.copies
        ours = trial.files, os.path.dirname(trial.directory)
        self._ours = tuple(map(os.path.realpath, ours))
        self._working = os.path.join(os.getcwd(), "")
        self._busy_threads: set[int] = set()

    def audit(self, event: str, args: tuple[Any, ...]) -> None:
        """Handle one of Python's audit events."""
        match event:
            case "open" if args[2] & (os.O_WRONLY | os.O_RDWR):
                self.writing(args[0], destroys=bool(args[2] & os.O_TRUNC))
            case "sqlite3.connect":
                self.writing(args[0], destroys=False)
            case "os.system":
                self._running(args[:1], None)
            case "subprocess.Popen":
                self._running(args[1], args[2])
            case "os.mkdir":
                self._note(_located(args[0], args[2]), destroys=False)
            case "os.link" | "os.symlink":
                self._note(_located(args[1], args[-1]), destroys=False)
            case "os.remove" | "os.rmdir":
                self._note(_located(*args), destroys=True)
            case "os.rename":
                old, new = _located(args[0], args[2]), _located(args[1], args[3])
                below = map(str, Path(old).rglob("*")) if _is_folder(old) else ()
                for path in (old, *below):
                    self._note(path, destroys=True)
                    self._note(new + path[len(old) :], destroys=True)

    def writing(self, file: Any, *, destroys: bool) -> None:
        """List a file that is about to be written. A descriptor is ignored."""
        if isinstance(file, str | bytes | os.PathLike):
            self._note(os.path.realpath(os.fsdecode(file)), destroys=destroys)

    def _running(self, command: Iterable[Any], folder: Any) -> None:
        """Keep the files that a command names, also as `cp best.pt out/` does."""
        words = _WORD.findall(" ".join(map(os.fsdecode, command)))
        named = [os.path.realpath(Path(os.fsdecode(folder or ""), word)) for word in words]
        files = list(filter(os.path.isfile, named))
        folders = filter(os.path.isdir, named)
        files += [os.path.join(one, os.path.basename(file)) for one in folders for file in files]
        for path in files:
            if os.path.isfile(path) and os.access(path, os.W_OK) and _may_be_result(path):
                self._note(path, destroys=True, is_written=False)

    def _note(self, path: str, *, destroys: bool, is_written: bool = True) -> None:
        """List a path, unless it is ours, a library's or a device."""
        thread = threading.get_ident()
        if (
            thread in self._busy_threads
            or path.startswith(self._ours)
            or is_of_kind(path, Kind.LIBRARY)
        ):
            return
        if not path.startswith(self._working) and is_of_kind(path, Kind.RUNTIME):
            return
        if is_written and is_of_kind(path, Kind.CHECKPOINT, Kind.SERIALISED):
            PROGRESS.events.add("save")
        self._busy_threads.add(thread)
        try:
            is_output = is_written and (self._is_restart or self._has_trained())
            self.files.before_change(path, destroys=destroys, is_output=is_output)
        finally:
            self._busy_threads.discard(thread)


_watcher: _Watcher | None = None


def watch_files(trial: Trial, has_trained: Callable[[], bool]) -> None:
    """Install the audit hook of a trial's process. Idempotent."""
    global _watcher
    if _watcher is None and trial.files:
        _watcher = _Watcher(trial, has_trained)
        sys.addaudithook(_watcher.audit)


def before_native_save(file: Any) -> None:
    """Call before a library writes a checkpoint outside Python."""
    if _watcher is not None:
        PROGRESS.events.add("save")
        _watcher.writing(file, destroys=True)


def note_appended(path: str, offset: int, text: bytes) -> None:
    """Call after the job has added text to a log."""
    if _watcher is not None:
        _watcher.files.appended(path, offset, bytes(text))


def _take_out(writes: list[_Rows]) -> None:
    """Remove the trials' lines from the end of one file. Those of other writers stay."""
    own = Counter(b"".join(one.text for one in writes).splitlines(keepends=True))
    with contextlib.suppress(FileNotFoundError), open(writes[0].path, "rb+") as file:
        start = file.seek(min(one.offset for one in writes))
        others = []
        for line in file.readlines():
            own[line] -= 1
            others += [line] * (own[line] < 0)
        file.seek(start)
        file.write(b"".join(others))
        file.truncate()


def _may_be_result(path: str) -> bool:
    """A large file with another name is taken for an input, which would be slow to copy."""
    is_small = os.path.getsize(path) <= SMALL_BYTES and not os.access(path, os.X_OK)
    return is_small or is_of_kind(path, Kind.CHECKPOINT, Kind.SERIALISED)


def _has_same_bytes(path: str, other: str) -> bool:
    is_plain = os.path.isfile(path) and not (os.path.islink(path) or os.path.islink(other))
    return is_plain and filecmp.cmp(path, other, shallow=False)


def _located(name: Any, folder_fd: int | None) -> str:
    """Return the absolute path of an event's name, with all links resolved but the last."""
    has_folder = folder_fd is not None and folder_fd >= 0
    path = Path(f"/proc/self/fd/{folder_fd}" if has_folder else "", os.fsdecode(name))
    return os.path.join(os.path.realpath(path.parent), path.name)


def _is_folder(path: str) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)
