"""Under `unbroken check`, list the files that an attached program changes, and put them back after.

`unbroken check` runs the user's command a few times for a few steps. Each such run is a *trial*. It
must not cost the user the `out/best.pt` of a real training.

The program writes where it always does. This module runs as a program around each trial, and hears
of every change from `system_calls.py`. Before an earlier file is emptied, replaced, updated or
removed, a copy is kept.

A file that the program appends to is a *log*, and may be another job's too. So the trials' bytes
are counted as they are written, and only those lines are taken out again.

In the program's Python processes, an audit hook marks the outputs that a resume must repeat.
"""

from __future__ import annotations

import contextlib
import filecmp
import hashlib
import os
import shutil
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from unbroken.core.errors import Refused
from unbroken.core.launch.trial import PROGRESS, TRIAL, Trial
from unbroken.core.ports import environment
from unbroken.store.paths import RUN
from unbroken.worker.job_files.classify import Kind, is_of_kind, is_recordable
from unbroken.worker.job_files.known_files import open_for_writing
from unbroken.worker.job_files.system_calls import Tracer
from unbroken.worker.job_files.versions import (
    STREAM_BYTES,
    VersionStore,
    below,
    put_back,
    spare_bytes,
    starts_with,
    status_of,
)
from unbroken.worker.standby import tracer


class NeedsPrivileges(Exception):
    """A trial was ended before a setuid program. Try again with `Trial.needs_privileges`."""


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


class _Opened(msgspec.Struct):
    """A file's status when a trial first opened it, to append to it or to update it."""

    path: bytes
    size: int
    mtime_ns: int
    is_copied: bool = False


class ChangedFiles:
    """The list in `folder`, which all trials share. Only a trial's tracer adds changes to it.

    Each changed path has some of these files there, named after a hash of the path:

        .change     its `Change`
        .log        its status before a trial first appended to it
        .rows       the bytes that the trials have appended
        .update     its status before a trial first opened it to write in place
        .compared   an empty file, which stands for `Change.is_compared`
    """

    def __init__(self, folder: str) -> None:
        self._folder = Path(folder)
        self._store = VersionStore(folder)
        self.privileged = self._folder / "privileged"
        """Lists the setuid programs that the trials have started."""
        self.refusal = self._folder / "refusal"
        """Says why the tracer has ended a trial."""

    def before_change(self, path: str, *, destroys: bool, is_output: bool) -> None:
        """List a path that is about to change.

        Args:
            path: The file or folder.
            destroys: Its content is about to be lost, so a copy is kept first.
            is_output: See `Change`.
        """
        change = self._read(path)
        if change is None:
            above = filter(None, (self._read(str(parent)) for parent in Path(path).parents))
            existed = os.path.lexists(path) and all(folder.existed for folder in above)
            if existed and not (destroys and self._keep(path)):
                return
            change = Change(os.fsencode(path), existed)
        if destroys and not change.existed:  # a new log is now the program's as a whole
            for suffix in ("log", "rows"):
                self._entry(path, suffix).unlink(missing_ok=True)
        change.is_output |= is_output
        self._entry(path, "new").write_bytes(msgspec.msgpack.encode(change))
        self._entry(path, "new").replace(self._entry(path, "change"))

    def before_append(self, path: str) -> bool:
        """Note a file that is opened for appending. Returns True if its writes must be counted."""
        change, entry, status = self._read(path), self._entry(path, "log"), status_of(path)
        is_new = status is None and not (change and change.existed)
        if not entry.exists() and (is_new or (change is None and os.path.isfile(path))):
            size, mtime_ns = (status.st_size, status.st_mtime_ns) if status else (0, 0)
            entry.write_bytes(msgspec.msgpack.encode(_Opened(os.fsencode(path), size, mtime_ns)))
        return entry.exists()

    def before_update(self, path: str) -> None:
        """Keep an earlier file that is opened for writing, but is neither emptied nor appended to.

        One that is too large to copy is probably a data set, which NumPy maps with `r+`.
        """
        entry = self._entry(path, "update")
        if self._read(path) is None and os.path.isfile(path) and not entry.exists():
            status = os.stat(path)
            is_small = status.st_size <= min(STREAM_BYTES, spare_bytes(str(self._folder)))
            is_copied = is_small and self._keep(path)
            update = _Opened(os.fsencode(path), status.st_size, status.st_mtime_ns, is_copied)
            entry.write_bytes(msgspec.msgpack.encode(update))

    def count(self, path: str, data: bytes) -> None:
        """Note what a trial writes to a log."""
        if self._entry(path, "log").exists():
            with open(self._entry(path, "rows"), "ab") as rows:
                rows.write(data)

    def mark_compared(self, path: str) -> None:
        """Note that the program's Python code writes this output."""
        self._entry(path, "compared").touch()

    def raise_if_ended(self, trial: Trial) -> None:
        """Raise Refused or NeedsPrivileges if the tracer has ended the trial."""
        if self.refusal.exists():
            raise Refused(os.fsdecode(self.refusal.read_bytes()))
        if self.privileged.exists() and not trial.needs_privileges:
            program = os.fsdecode(self.privileged.read_bytes()).splitlines()[0]
            self.privileged.unlink()
            raise NeedsPrivileges(program)

    def changes(self) -> dict[str, Change]:
        """Return the changes by path, each folder after its content."""
        entries = (entry.read_bytes() for entry in self._folder.glob("*.change"))
        found = (msgspec.msgpack.decode(entry, type=Change) for entry in entries)
        changes = dict(sorted(((os.fsdecode(one.path), one) for one in found), reverse=True))
        for path, change in changes.items():
            change.is_compared = self._entry(path, "compared").exists()
            change.is_output |= change.is_compared
        return changes

    def put_back(self, *, keeps_caches: bool, say: Callable[[str], None]) -> None:
        """Undo the changes and remove the list. A new folder stays if it has unlisted files.

        With `keeps_caches`, the new files that only the first set-up has written stay too.
        """
        changes, logs = self.changes(), self._opened("log")
        messages = []
        for path, change in changes.items():
            if not change.existed and (change.is_output or not keeps_caches or _is_folder(path)):
                if path in logs and (message := self._take_out(logs[path])):
                    messages.append(message)
                else:
                    with contextlib.suppress(OSError):
                        (os.rmdir if _is_folder(path) else os.remove)(path)
        for path in (path for path, change in changes.items() if change.existed):
            kept = self._store.entry(path)
            if not os.path.lexists(kept.copy):
                os.makedirs(path, exist_ok=True)
            elif change.is_output or not _has_same_bytes(path, kept.copy):
                put_back(kept)
        if updates := self._opened("update"):
            import psutil  # each worker imports this module

            in_use = open_for_writing(psutil.pids())
            messages += [self._undo_update(updates[one], logs.get(one), in_use) for one in updates]
        earlier = [path for path in logs if path not in changes or changes[path].existed]
        messages += [self._take_out(logs[path]) for path in earlier]
        if self.privileged.exists():
            names = ", ".join(sorted(set(os.fsdecode(self.privileged.read_bytes()).splitlines())))
            messages.append(f"WARNING: setuid programs cannot be traced. What {names} wrote stays")
        for message in filter(None, messages):
            say(message)
        shutil.rmtree(self._folder)

    def _opened(self, suffix: str) -> dict[str, _Opened]:
        entries = (entry.read_bytes() for entry in self._folder.glob(f"*.{suffix}"))
        found = (msgspec.msgpack.decode(entry, type=_Opened) for entry in entries)
        return {os.fsdecode(one.path): one for one in found}

    def _take_out(self, log: _Opened) -> str:
        """Remove the trials' lines from a log. Returns a message if other new lines stay."""
        path = os.fsdecode(log.path)
        own: Counter[int] = Counter()
        with contextlib.suppress(FileNotFoundError), open(self._entry(path, "rows"), "rb") as rows:
            own.update(map(hash, rows))
        others = []
        with contextlib.suppress(FileNotFoundError), open(path, "rb+") as file:
            file.seek(log.size)
            for line in file:
                own[hash(line)] -= 1
                if own[hash(line)] < 0:
                    others.append(line)
            if file.tell() > log.size + sum(map(len, others)):
                file.truncate(log.size)
                with open(path, "ab") as end:  # the other job may be appending just now
                    end.write(b"".join(others))
        return f"{path} keeps {len(others):,} new lines from another writer" if others else ""

    def _undo_update(self, update: _Opened, log: _Opened | None, in_use: set[str]) -> str:
        """Give a file its earlier content. Returns what the user must know, or "".

        A resume opens a log in order to cut it, which leaves its earlier bytes alone.
        """
        path = os.fsdecode(update.path)
        kept, status = self._store.entry(path), status_of(path)
        if status is None or (status.st_size, status.st_mtime_ns) == (update.size, update.mtime_ns):
            return ""
        if not update.is_copied:
            return "" if log else f"WARNING: {path} was changed in place, and was too large to copy"
        if _has_same_bytes(path, kept.copy) or (log and starts_with(path, kept.copy, log.size)):
            return ""
        if path in in_use:
            return f"WARNING: {path} stays changed, because another process has it open"
        aside = self._folder.with_suffix(".newer") / self._entry(path, Path(path).name[-200:]).name
        aside.parent.mkdir(0o700, exist_ok=True)
        shutil.copyfile(path, aside)
        put_back(kept)
        return f"put back {path}. In case another job has written to it too, see {aside}"

    def _keep(self, path: str) -> bool:
        """Copy a file. Returns False for a pipe or a device, which cannot be put back."""
        if not os.path.isfile(path) and not os.path.islink(path):
            return os.path.isdir(path)
        kept = self._store.entry(path)
        if not (os.path.lexists(kept.copy) or self._store.add_copy(kept)):
            raise Refused(
                f"the command is about to change {path}, and {self._folder.parent} cannot take a "
                "copy of it. Name a folder with more room in --scratch"
            )
        return True

    def _read(self, path: str) -> Change | None:
        entry = self._entry(path, "change")
        return msgspec.msgpack.decode(entry.read_bytes(), type=Change) if entry.exists() else None

    def _entry(self, path: str, suffix: str) -> Path:
        return self._folder / f"{hashlib.sha256(os.fsencode(path)).hexdigest()[:32]}.{suffix}"


class _Watcher:
    """Learns of a trial's changes to the program's files."""

    def __init__(self, trial: Trial, has_trained: Callable[[], bool]) -> None:
        self._trial = trial
        self._has_trained = has_trained
        self._files = ChangedFiles(trial.files)
        ours = trial.files, os.path.dirname(trial.directory)
        self._ours = tuple(map(os.path.realpath, ours))
        self._working = os.path.join(os.getcwd(), "")

    @property
    def _is_output(self) -> bool:
        return not self._trial.copies or self._has_trained()  # only the first trial has copies

    def is_wanted(self, path: str) -> bool:
        """Return False for a path that is ours, a library's or a device."""
        if path.startswith(self._ours) or is_of_kind(path, Kind.LIBRARY) or not is_recordable(path):
            return False
        return path.startswith(self._working) or not is_of_kind(path, Kind.RUNTIME)


class _Keeper(_Watcher):
    """The tracer's `Listener`, which lists the changes of all processes of a trial."""

    def __init__(self, trial: Trial) -> None:
        super().__init__(trial, Path(trial.directory, RUN).exists)
        self._logs: set[str] = set()

    def before_call(self, changes: list[tracer.Change]) -> None:
        action, path, flags = changes[-1]
        if action == "replaced":
            for one in _renamed(_located(changes[0].path, None), _located(path, None)):
                self._note(one, destroys=True)
        elif action == "removed" or (action == "created" and not os.path.lexists(path)):
            self._note(_located(path.rstrip(os.sep), None), destroys=action == "removed")
        elif action == "opened" and self.is_wanted(path := os.path.realpath(path)):
            if flags & os.O_APPEND and self._files.before_append(path):
                self._logs.add(path)
            self._note(path, destroys=bool(flags & os.O_TRUNC))
            if not flags & os.O_APPEND:
                self._files.before_update(path)

    def is_log(self, path: str) -> bool:
        return path in self._logs

    def before_write(self, path: str, data: bytes) -> None:
        self._files.count(path, data)

    def before_privileged(self, program: str) -> None:
        with open(self._files.privileged, "ab") as programs:
            programs.write(os.fsencode(program) + b"\n")
        if not self._trial.needs_privileges:
            raise NeedsPrivileges(program)

    def _note(self, path: str, *, destroys: bool) -> None:
        if self.is_wanted(path):
            self._files.before_change(path, destroys=destroys, is_output=self._is_output)


class _Marker(_Watcher):
    """Marks the outputs of one Python process."""

    def audit(self, event: str, args: tuple[Any, ...]) -> None:
        """Handle one of Python's audit events."""
        match event:
            case "open" if args[2] & (os.O_WRONLY | os.O_RDWR):
                self.writing(args[0])
            case "sqlite3.connect":
                self.writing(args[0])
            case "os.mkdir":
                self._mark(_located(args[0], args[2]))
            case "os.link" | "os.symlink":
                self._mark(_located(args[1], args[-1]))
            case "os.remove" | "os.rmdir":
                self._mark(_located(*args))
            case "os.rename":
                for path in _renamed(_located(args[0], args[2]), _located(args[1], args[3])):
                    self._mark(path)

    def writing(self, file: Any) -> None:
        """Mark a file that is about to be written. A descriptor is ignored."""
        if isinstance(file, str | bytes | os.PathLike):
            self._mark(os.path.realpath(os.fsdecode(file)))

    def _mark(self, path: str) -> None:
        if not self.is_wanted(path):
            return
        if is_of_kind(path, Kind.CHECKPOINT, Kind.SERIALISED):
            PROGRESS.events.add("save")
        if self._is_output:
            self._files.mark_compared(path)


_marker: _Marker | None = None


def watch_files(trial: Trial, has_trained: Callable[[], bool]) -> None:
    """Install the audit hook of a trial's process. Idempotent."""
    global _marker
    if _marker is None and trial.files:
        _marker = _Marker(trial, has_trained)
        sys.addaudithook(_marker.audit)


def before_native_save(file: Any) -> None:
    """Call before a library writes a checkpoint outside Python."""
    if _marker is not None:
        PROGRESS.events.add("save")
        _marker.writing(file)


def traced(command: list[str]) -> list[str]:
    """Return a command that runs this one, and lists its changes for the trial in `TRIAL`."""
    return [sys.executable, "-c", f"import {__name__} as tracer; tracer.main()", *command]


def main() -> None:
    """The program of `traced`."""
    trial = msgspec.json.decode(environment(TRIAL), type=Trial)
    try:
        sys.exit(Tracer(_Keeper(trial), may_filter=not trial.needs_privileges).run(sys.argv[1:]))
    except (Refused, OSError) as error:
        ChangedFiles(trial.files).refusal.write_bytes(os.fsencode(str(error)))
    except NeedsPrivileges:
        pass
    sys.exit(Refused.exit_code)


def _renamed(old: str, new: str) -> list[str]:
    """Return the paths that a rename changes."""
    tree = [old, *below(old)]
    return [one for path in tree for one in (path, new + path[len(old) :])]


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
