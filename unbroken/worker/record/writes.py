"""Record the job's writes, and keep a restart's set-up from overwriting what training has written since."""

from __future__ import annotations

import atexit
import contextlib
import os
from collections.abc import Callable
from typing import Any, NamedTuple

from unbroken.worker.parking import parking
from unbroken.worker.record.callers import job_caller
from unbroken.worker.record.entries import is_training
from unbroken.worker.record.launch_record import LaunchRecord
from unbroken.worker.record.view import View

KEPT_SUFFIX = ".unbroken-kept"
"""Of a result while the set-up's own version has its name, as when a script saves its initial model as the best one."""

_OWN_CONTINUATION = ".loggers.csv_logs"
"""Lightning's CSV logger writes its file again for each new column. `attach/log_files.py` continues it."""


class Target(NamedTuple):
    """A file that the job is about to write.

    Attributes:
        name: What to pass to the operating system.
        continues: It is a log that must keep its rows.
        may_be_log: All its text is the job's.
    """

    path: str
    name: Any
    was_hidden: bool
    continues: bool
    may_be_log: bool


class Writes:
    """The writes of one process."""

    def __init__(self, record: LaunchRecord, view: View) -> None:
        self._record = record
        self._view = view
        self._kept: set[str] = set()
        record.after_replay.callback(self._put_results_back)

    def open(self, open_file: Callable[..., Any], file: Any, mode: str) -> Any:
        """Open a file for writing. `open_file` has the job's arguments."""
        record = self._record
        target = self.prepare(file, replaces="w" in mode, is_text="b" not in mode)
        if target is None:
            return open_file()

        def opener(name: Any, flags: int) -> int:
            if target.continues:
                flags &= ~(os.O_TRUNC | os.O_EXCL)
            elif target.was_hidden and flags & os.O_EXCL:
                flags = flags & ~os.O_EXCL | os.O_TRUNC
            return _open(target.name, flags, 0o666)

        opened = open_file(opener=opener)
        if target.continues:
            opened.seek(0, os.SEEK_END)
        if target.may_be_log:
            appends = target.continues or "a" in mode
            step = record.completed()
            record.call(record.logs.opened, target.path, opened, record.phase, step, appends=appends, is_replaying=record.is_replaying)
        return opened

    def prepare(self, file: Any, *, replaces: bool, is_text: bool = False) -> Target | None:
        """Call before a file is created, replaced or appended to. Returns None if that is not recorded."""
        return self._record.call(self._prepare, file, replaces=replaces, is_text=is_text)

    def _prepare(self, file: Any, *, replaces: bool, is_text: bool) -> Target | None:
        record = self._record
        path = self._job_path(file)
        caller = job_caller()
        if not path or caller is None:
            return None
        path = self._first_name(path)
        if (standby := parking()) is not None and record.outputs.is_own(path):
            standby.report(f"before it writes to {path}")
            standby.is_promoted.wait()

        exists = os.path.lexists(path)
        if exists and not (os.path.isfile(path) or os.path.islink(path)):
            return None
        was_hidden = exists and record.outputs.is_hidden(path, record.phase)
        is_text = is_text and not str(caller.f_globals.get("__name__")).endswith(_OWN_CONTINUATION)
        continues = exists and is_text and record.logs.continues(path, is_replaying=record.is_replaying)
        if replaces and not continues and self._is_result(path):
            self._kept.add(path)
            _keep_aside(path)
            atexit.register(record.call, record.abandon_replay)
        is_own = replaces or not exists or record.outputs.is_own(path)
        if is_own:
            self._written(path, existed=exists, was_hidden=was_hidden)
        name = path if path in self._view.aliases.values() else file
        return Target(path, name, was_hidden, continues, may_be_log=is_text and is_own)

    def reuse_folder(self, file: Any) -> bool:
        """Return True if the job creates a folder that only an earlier start has made: in its set-up, or in a repeated step."""
        record = self._record
        named = self._job_path(file)
        if not named or job_caller() is None:
            return False
        path = self._first_name(named)
        if not os.path.isdir(path):
            return False
        is_repeated = record.phase and record.outputs.is_new_to_process(path) and record.outputs.earlier[path].phase == record.phase
        if not (record.outputs.is_hidden(path, record.phase) or (is_repeated and os.listdir(path))):
            return False
        if path != named:  # native code and other processes use the new name too
            with contextlib.suppress(FileExistsError):
                os.symlink(os.path.basename(path), named)
        self._written(path, existed=False, was_hidden=not is_training(record.phase), is_folder=True)
        return True

    def made_folder(self, file: Any) -> None:
        if (path := self._job_path(file)) and job_caller() is not None:
            self._written(path, existed=False, was_hidden=False, is_folder=True)

    def _job_path(self, file: Any) -> str:
        record = self._record
        return self._view.path_of(file) if record.has_outputs and os.getpid() == record.pid else ""

    def _first_name(self, path: str) -> str:
        """Follow a name with a time in it that `Timestamps` could not repeat, such as `int(time.time())` or a shell's `date`."""
        outputs = self._record.outputs
        if outputs.hidden and not os.path.lexists(path) and (first := outputs.named_after_other_time(path)):
            self._view.aliases[path] = first
            return first
        return path

    def _written(self, path: str, *, existed: bool, was_hidden: bool, is_folder: bool = False) -> None:
        record = self._record
        record.timestamps.created(path)
        record.outputs.written(path, record.phase, existed=existed, is_folder=is_folder)
        if was_hidden and record.process.has_other_nodes:
            record.storage.share()

    def _is_result(self, path: str) -> bool:
        record = self._record
        set_up_phase = record.phase - record.phase % 2
        return record.is_replaying and record.outputs.is_from_later(path, set_up_phase)

    def _put_results_back(self) -> None:
        """A set-up that was killed may have left some too."""
        outputs = self._record.outputs
        of_set_up = {path for path, output in outputs.earlier.items() if not output.phase and outputs.is_from_later(path, 0)}
        for path in self._kept | of_set_up:
            with contextlib.suppress(OSError):  # there is none, or another rank was first
                os.replace(_kept_name(path), path)


_open = os.open


def _kept_name(path: str) -> str:
    folder, name = os.path.split(path)
    return os.path.join(folder, f".{name}{KEPT_SUFFIX}")


def _keep_aside(path: str) -> None:
    """A kept file that exists already is the result: another rank has moved it, or a set-up that was killed."""
    kept = _kept_name(path)
    with contextlib.suppress(FileExistsError, FileNotFoundError):
        try:
            os.link(path, kept, follow_symlinks=False)
        except (FileExistsError, FileNotFoundError):
            pass
        except OSError:  # the file system has no hard links
            if not os.path.lexists(kept):
                os.rename(path, kept)
        if os.path.samefile(path, kept):
            os.unlink(path)
