"""Under `unbroken check`, list the files that an attached program changes, and put them back after.

`unbroken check` runs the user's command a few times for a few steps. Each such run is a *trial*. It
must not cost the user the `out/best.pt` of a real training.

The program writes where it always does. Before it empties, replaces or removes an earlier file, a
copy is kept. Python's audit events announce its changes, and `system_calls.py` all others.

An earlier file that the program appends to or updates may be another job's too. Rows that Python
has counted are taken out again. Otherwise the file goes back to its earlier content, and the newer
bytes are kept aside.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import filecmp
import hashlib
import os
import shutil
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec

from unbroken.core.launch.trial import PROGRESS, Trial
from unbroken.store.paths import RUN
from unbroken.worker.job_files.classify import Kind, is_of_kind, is_recordable
from unbroken.worker.job_files.known_files import open_for_writing
from unbroken.worker.job_files.system_calls import holding_changes
from unbroken.worker.job_files.versions import STREAM_BYTES, VersionStore, put_back, spare_bytes
from unbroken.worker.record.storage import decoded
from unbroken.worker.standby import tracer


class Change(msgspec.Struct):
    """One path that a trial has changed.

    Attributes:
        existed: It was there before the first trial.
        is_output: A training or a restart's set-up has written it, so it is no cache.
        is_compared: It is an output of the program's Python code, which a resume must repeat.
    """

    path: bytes
    existed: bool
    is_output: bool = False
    is_compared: bool = False


class _Update(msgspec.Struct):
    """An earlier file that a trial has opened for writing without emptying it."""

    path: bytes
    size: int
    mtime_ns: int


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

    def before_change(
        self, path: str, *, destroys: bool, is_output: bool, is_python: bool = True
    ) -> None:
        """List a path that is about to change.

        Args:
            path: The file or folder.
            destroys: Its content is about to be lost, so a copy is kept first.
            is_output: See `Change`.
            is_python: The program's Python code makes the change.
        """
        with self._locked():
            change = self._read(path)
            if change is None:
                above = filter(None, (self._read(str(parent)) for parent in Path(path).parents))
                existed = os.path.lexists(path) and all(folder.existed for folder in above)
                if existed and not (destroys and self._keep(path)):
                    return
                change = Change(os.fsencode(path), existed)
            change.is_output |= is_output
            change.is_compared |= is_output and is_python
            self._entry(path, "new").write_bytes(msgspec.msgpack.encode(change))
            self._entry(path, "new").replace(self._entry(path, "change"))

    def before_update(self, path: str, *, appends: bool) -> None:
        """Note the state of an earlier file that is opened for writing, but is not emptied.

        One that is too large to copy is probably a data set, which NumPy maps with `r+`.
        """
        with self._locked():
            entry = self._entry(path, "update")
            if self._read(path) is not None or not os.path.isfile(path):
                return
            status = os.stat(path)
            is_small = status.st_size <= min(STREAM_BYTES, spare_bytes(str(self._folder)))
            if is_small and not appends:
                self._keep(path)
            if not entry.exists():
                update = _Update(os.fsencode(path), status.st_size, status.st_mtime_ns)
                entry.write_bytes(msgspec.msgpack.encode(update))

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

    def put_back(self, *, keeps_caches: bool, say: Callable[[str], None]) -> None:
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
        if updates := list(self._folder.glob("*.update")):
            import psutil  # each worker imports this module

            in_use = open_for_writing(psutil.pids())
            for entry in updates:
                update = msgspec.msgpack.decode(entry.read_bytes(), type=_Update)
                if message := self._undo_update(update, in_use):
                    say(message)
        shutil.rmtree(self._folder)

    def _undo_update(self, update: _Update, in_use: set[str]) -> str:
        """Give a file its earlier content. Returns what the user must know, or ""."""
        path = os.fsdecode(update.path)
        if self._entry(path, "rows").exists() or not os.path.isfile(path):
            return ""
        kept, status = self._store.entry(path), os.stat(path)
        if (status.st_size, status.st_mtime_ns) == (update.size, update.mtime_ns):
            return ""
        is_restored = os.path.exists(kept.copy) and _has_same_bytes(path, kept.copy)
        if is_restored and status.st_size == update.size:
            return ""
        if path in in_use:
            return f"WARNING: {path} stays changed, because another process has it open"
        if not os.path.exists(kept.copy) and status.st_size <= update.size:
            return f"WARNING: {path} was changed in place, and was too large to copy"
        aside = self._folder.with_suffix(".newer") / self._entry(path, Path(path).name[-200:]).name
        aside.parent.mkdir(0o700, exist_ok=True)
        has_copy = os.path.exists(kept.copy) and not is_restored
        with open(path, "rb") as file, open(aside, "wb") as newer:
            file.seek(0 if has_copy else update.size)
            shutil.copyfileobj(file, newer)
        if has_copy:
            put_back(kept)
        os.truncate(path, update.size)
        os.utime(path, ns=(status.st_atime_ns, update.mtime_ns))
        return f"put back {path}. In case another job has written to it too, see {aside}"

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        with open(self._folder / "lock", "ab") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    def _keep(self, path: str) -> bool:
        """Copy a file. Returns False for a pipe or a device, which cannot be put back."""
        if not os.path.isfile(path) and not os.path.islink(path):
            return os.path.isdir(path)
        kept = self._store.entry(path)
        if not (os.path.lexists(kept.copy) or self._store.add_copy(kept)):
            raise OSError(errno.ENOSPC, "unbroken check cannot keep a copy of this file", path)
        return True

    def _read(self, path: str) -> Change | None:
        entry = self._entry(path, "change")
        return msgspec.msgpack.decode(entry.read_bytes(), type=Change) if entry.exists() else None

    def _entry(self, path: str, suffix: str) -> Path:
        return self._folder / f"{hashlib.sha256(os.fsencode(path)).hexdigest()[:32]}.{suffix}"


class _Watcher:
    """Lists the changes of one Python process, or else those of all processes of a trial."""

    def __init__(
        self, trial: Trial, has_trained: Callable[[], bool], *, is_python: bool = True
    ) -> None:
        self._is_python = is_python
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
            case "os.mkdir":
                self._note(_located(args[0], args[2]), destroys=False)
            case "os.link" | "os.symlink":
                self._note(_located(args[1], args[-1]), destroys=False)
            case "os.remove" | "os.rmdir":
                self._note(_located(*args), destroys=True)
            case "os.rename":
                self._renaming(_located(args[0], args[2]), _located(args[1], args[3]))

    def system_call(self, changes: list[tracer.Change]) -> None:
        """Handle a call that `system_calls.py` holds."""
        action, path, flags = changes[-1]
        if action == "replaced":
            self._renaming(_located(changes[0].path, None), _located(path, None))
        elif action != "opened":
            self._note(_located(path.rstrip(os.sep), None), destroys=action == "removed")
        elif self._is_listed(path := os.path.realpath(path)):
            self._note(path, destroys=bool(flags & os.O_TRUNC))
            self.files.before_update(path, appends=bool(flags & os.O_APPEND))

    def is_wanted(self, change: tracer.Change) -> bool:
        """Return False for a call without effect, such as a `mkdir` by the holder of our lock."""
        is_failing = change.action == "created" and os.path.lexists(change.path)
        return not is_failing and self._is_listed(change.path)

    def _is_listed(self, path: str) -> bool:
        """Return False for a path that is ours, a library's or a device."""
        if path.startswith(self._ours) or is_of_kind(path, Kind.LIBRARY) or not is_recordable(path):
            return False
        return path.startswith(self._working) or not is_of_kind(path, Kind.RUNTIME)

    def writing(self, file: Any, *, destroys: bool) -> None:
        """List a file that is about to be written. A descriptor is ignored."""
        if isinstance(file, str | bytes | os.PathLike):
            self._note(os.path.realpath(os.fsdecode(file)), destroys=destroys)

    def _renaming(self, old: str, new: str) -> None:
        below = map(str, Path(old).rglob("*")) if _is_folder(old) else ()
        for path in (old, *below):
            self._note(path, destroys=True)
            self._note(new + path[len(old) :], destroys=True)

    def _note(self, path: str, *, destroys: bool) -> None:
        thread = threading.get_ident()
        if thread in self._busy_threads or not self._is_listed(path):
            return
        if self._is_python and is_of_kind(path, Kind.CHECKPOINT, Kind.SERIALISED):
            PROGRESS.events.add("save")
        self._busy_threads.add(thread)
        try:
            is_output = self._is_restart or self._has_trained()
            self.files.before_change(
                path, destroys=destroys, is_output=is_output, is_python=self._is_python
            )
        finally:
            self._busy_threads.discard(thread)


_watcher: _Watcher | None = None


def watch_files(trial: Trial, has_trained: Callable[[], bool]) -> None:
    """Install the audit hook of a trial's process. Idempotent."""
    global _watcher
    if _watcher is None and trial.files:
        _watcher = _Watcher(trial, has_trained)
        sys.addaudithook(_watcher.audit)


def watching_command(trial: Trial) -> contextlib.AbstractContextManager[ThreadPoolExecutor]:
    """Return a context with the thread that must start a trial's command."""
    if not trial.files:
        return ThreadPoolExecutor(1)
    watcher = _Watcher(trial, Path(trial.directory, RUN).exists, is_python=False)
    return holding_changes(watcher.is_wanted, watcher.system_call)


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
