"""Record the job's writes, and keep a restart's set-up from overwriting what training has written
since.
"""

from __future__ import annotations

import atexit
import contextlib
import io
import os
import shutil
import tempfile
import threading
import weakref
from collections.abc import Callable
from typing import IO, Any, NamedTuple

from unbroken.worker.attached_link import Continuing, Overwriting
from unbroken.worker.record.callers import calling_module, job_caller
from unbroken.worker.record.entries import is_training
from unbroken.worker.record.inputs import MAX_FILE_BYTES
from unbroken.worker.record.launch_record import LaunchRecord
from unbroken.worker.record.outputs import looks_like_checkpoint
from unbroken.worker.record.side_effects import PostponedWrite, guarded_standby
from unbroken.worker.record.view import View

KEPT_SUFFIX = ".unbroken-kept"
"""Of a result while the set-up's own version has its name, as when a script saves its initial model
as the best one.
"""

MAX_POSTPONED = 256
"""A standby waits before it opens more logs than this. Each holds a descriptor."""

_OWN_CONTINUATION = ".loggers.csv_logs."
"""Lightning's CSV logger writes its file again for each new column.

`attach/log_files.py` continues it.
"""


class Target(NamedTuple):
    """A file that the job is about to write.

    Attributes:
        name: What to pass to the operating system.
        continues: It is a log that must keep its rows.
        was_hidden: It exists, but not for the job.
        may_be_log: It is opened as text.
    """

    path: str
    name: Any
    was_hidden: bool
    continues: bool
    may_be_log: bool

    def open(self, flags: int) -> int:
        """Return a descriptor. `flags` are the job's."""
        if self.continues:
            flags &= ~(os.O_TRUNC | os.O_EXCL)
        elif self.was_hidden and flags & os.O_EXCL:
            flags = flags & ~os.O_EXCL | os.O_TRUNC
        return _open(self.name, flags, 0o666)


class Writes:
    """The writes of one process."""

    def __init__(self, record: LaunchRecord, view: View) -> None:
        self._record = record
        self._view = view
        self._kept: set[str] = set()
        self._announced: set[tuple[str, int]] = set()
        record.put_results_back = self._put_results_back
        record.after_replay.callback(self._put_results_back)

    def open(self, open_file: Callable[..., Any], file: Any, mode: str) -> Any:
        """Open a file for writing. `open_file` has the job's arguments."""
        if self._can_postpone(file, mode):
            return self._postpone(open_file, self._view.path_of(file), mode)
        target = self.prepare(
            file, replaces="w" in mode, is_text="b" not in mode, is_exclusive="x" in mode
        )
        if target is None:
            return open_file()
        record = self._record
        if target.continues and "w" in mode and not _can_write_in_place(target.path):
            opened = open_file(opener=lambda *_: _open(os.devnull, os.O_WRONLY))
            record.call(record.logs.write_anew, target.path, opened, now=not record.is_replaying)
            return opened
        is_rewrite = "w" in mode and not target.continues and is_training(record.phase)
        copy = record.call(record.rewrites.begin, target.path) if is_rewrite else None
        opened = open_file(opener=lambda _, flags: target.open(flags))
        if copy is not None:
            record.call(record.rewrites.drop_on_close, copy, opened)
        self._follow(target, opened, mode)
        return opened

    def _follow(self, target: Target, opened: Any, mode: str) -> None:
        record = self._record
        if target.continues:
            opened.seek(0, os.SEEK_END)
        # A step must not wait for a thread that writes a checkpoint.
        if not target.may_be_log and threading.current_thread() is threading.main_thread():
            record.logs.unfollowed.add(opened)
        if target.may_be_log:
            appends = target.continues or "a" in mode
            step = record.completed()
            record.call(
                record.logs.opened,
                target.path,
                opened,
                record.phase,
                step,
                appends=appends,
                is_replaying=record.is_replaying,
            )

    def _can_postpone(self, file: Any, mode: str) -> bool:
        """A standby may log, and write its settings again.

        Other writes may be large, or be read back by native code.
        """
        effects = self._record.effects
        if (
            guarded_standby() is None
            or mode not in ("a", "at", "ab", "w", "wt")
            or len(effects.postponed) >= MAX_POSTPONED
        ):
            return False
        path = self._view.path_of(file)
        is_small_or_log = self._record.call(self._is_small_or_log, path, mode)
        return bool(is_small_or_log) and effects.disturbs(path) and job_caller() is not None

    def _is_small_or_log(self, path: str, mode: str) -> bool:
        if not os.path.isfile(path):
            return False
        return (
            "a" in mode
            or self._record.logs.was_log(path)
            or os.path.getsize(path) <= MAX_FILE_BYTES
        )

    def _postpone(self, open_file: Callable[..., Any], path: str, mode: str) -> Any:
        """Collect what a standby writes.

        After its promotion, that is added to the real file, which takes over the descriptor.
        """
        record = self._record
        caller = calling_module()
        record.outputs.hidden.discard(path)
        start = (record.call(os.path.getsize, path) or 0) if "a" in mode else 0
        held = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
        held.truncate(start)  # a script writes its header only into an empty file
        opened = open_file(opener=lambda *_: os.dup(held.fileno()))
        reference = weakref.ref(opened)

        def is_complete() -> bool:
            file = reference()
            is_closed = file is None or file.closed
            return is_closed and "w" in mode and not record.logs.was_log(path)

        def is_unchanged() -> bool:
            return is_complete() and bool(record.call(_has_content_of, path, held))

        def write() -> None:
            if is_unchanged():  # another rank may be reading it just now
                record.call(self._written, path, existed=True, was_hidden=False)
                held.close()
                return
            target = record.call(
                self._prepare, path, caller, replaces="w" in mode, is_text="b" not in mode
            )
            target = target or Target(
                path, path, was_hidden=False, continues=False, may_be_log=False
            )
            with (
                held,
                open(path, f"{mode[0]}b", opener=lambda _, flags: target.open(flags)) as real,
            ):
                file = reference()
                if file is None or file.closed:
                    file = real
                else:
                    file.flush()
                    os.dup2(real.fileno(), file.fileno(), inheritable=False)
                real.seek(0, os.SEEK_END)
                self._follow(target, file, mode)
                held.seek(start)
                shutil.copyfileobj(held, getattr(file, "buffer", file))
                file.flush()

        record.effects.postponed.append(PostponedWrite(path, write, is_complete, is_unchanged))
        record.effects.recreated.append(path)
        if (standby := guarded_standby()) is not None:
            standby.after_set_up.callback(record.effects.catch_up)
        record.effects.catch_up()  # the promotion may have come meanwhile
        return opened

    def prepare(
        self,
        file: Any,
        *,
        replaces: bool,
        is_text: bool = False,
        is_exclusive: bool = False,
        in_place: bool = True,
    ) -> Target | None:
        """Call before a file is created, replaced or appended to.

        Returns None if that is not recorded.

        Args:
            is_exclusive: The call fails if the path exists.
            in_place: False for a rename.
        """
        self._view.before_change(file)
        caller = job_caller()
        if caller is None:
            return None
        return self._record.call(
            self._prepare,
            file,
            f"{caller.f_globals.get('__name__')}.",
            replaces=replaces,
            is_text=is_text,
            is_exclusive=is_exclusive,
            in_place=in_place,
        )

    def _prepare(
        self,
        file: Any,
        caller: str,
        *,
        replaces: bool,
        is_text: bool,
        is_exclusive: bool = False,
        in_place: bool = True,
    ) -> Target | None:
        record = self._record
        path = self._job_path(file)
        if not path:
            return None
        path = self._first_name(path)
        is_text = is_text and not caller.endswith(_OWN_CONTINUATION)
        if record.is_replaying and is_text and record.logs.is_known(path):
            record.process.ask(Continuing(os.path.realpath(path)))
        exists = os.path.lexists(path)
        if exists and not (os.path.isfile(path) or os.path.islink(path)):
            return None
        was_hidden = exists and record.outputs.is_hidden(path, record.phase)
        if exists and is_exclusive and not was_hidden:
            was_hidden = record.repeats.was_created(path, record.moment)
        continues = (
            exists and is_text and record.logs.continues(path, is_replaying=record.is_replaying)
        )
        if replaces and not continues:
            self._before_replacing(path, in_place=in_place)
        if replaces or not exists or record.outputs.is_own(path):
            self._written(path, existed=exists, was_hidden=was_hidden)
        name = path if path in self._view.aliases.values() else file
        return Target(path, name, was_hidden, continues, may_be_log=is_text)

    def _before_replacing(self, path: str, *, in_place: bool) -> None:
        record = self._record
        if record.versions:
            record.versions.pop(os.path.realpath(path), None)
        if record.is_replaying:
            self._view.replaced.add(path)
            record.unseen.discard(path)
        if self._is_result(path):
            self._kept.add(path)
            _keep_aside(path)
            atexit.register(record.call, record.abandon_replay)
        elif (path, record.phase) not in self._announced and os.path.isfile(path):
            self._announced.add((path, record.phase))
            is_input = record.inputs.was_read(path) and not record.outputs.is_own(path)
            overwriting = Overwriting(
                os.path.realpath(path),
                in_place,
                input_of=record.process.private.name if is_input else "",
                # The restored state takes the place of the script's own checkpoint.
                is_unseen=path in record.unseen and not looks_like_checkpoint(path),
            )
            record.process.ask(overwriting)

    def reuse_folder(self, file: Any) -> bool:
        """Return True if the job creates a folder that only an earlier start has made: in its
        set-up, or in a repeated step.
        """
        record = self._record
        named = self._job_path(file)
        if not named or job_caller() is None:
            return False
        path = self._first_name(named)
        if not os.path.isdir(path):
            return False
        is_repeated = (
            record.phase
            and record.outputs.is_new_to_process(path)
            and record.outputs.earlier[path].phase == record.phase
        )
        is_left_over = (is_repeated and bool(os.listdir(path))) or bool(
            (record.phase or record.is_replaying)
            and record.repeats.was_created(path, record.moment)
        )
        if not (record.outputs.is_hidden(path, record.phase) or is_left_over):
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
        """Follow a name with a time in it that `Timestamps` could not repeat, such as
        `int(time.time())` or a shell's `date`.
        """
        outputs = self._record.outputs
        if (
            outputs.hidden
            and not os.path.lexists(path)
            and (first := outputs.named_after_other_time(path))
        ):
            self._view.aliases[path] = first
            return first
        return path

    def _written(
        self, path: str, *, existed: bool, was_hidden: bool, is_folder: bool = False
    ) -> None:
        record = self._record
        record.timestamps.created(path)
        record.outputs.written(path, *record.moment, existed=existed, is_folder=is_folder)
        if was_hidden and record.process.is_standby:
            record.effects.recreated.append(path)
        was_lost = record.repeats.created(path, record.completed())
        if (was_hidden or was_lost) and record.process.has_other_nodes:
            record.storage.share()

    def _is_result(self, path: str) -> bool:
        record = self._record
        set_up_phase = record.phase - record.phase % 2
        return record.is_replaying and record.outputs.is_from_later(path, set_up_phase)

    def _put_results_back(self) -> None:
        """A set-up that was killed may have left some too."""
        outputs = self._record.outputs
        of_set_up = {
            path
            for path, output in outputs.earlier.items()
            if not output.phase and outputs.is_from_later(path, 0)
        }
        for path in self._kept | of_set_up:
            with contextlib.suppress(OSError):  # there is none, or another rank was first
                os.replace(_kept_name(path), path)
        self._view.replaced.clear()


_open = os.open


def _can_write_in_place(path: str) -> bool:
    """A mounted bucket may only let a file be written from its start."""
    try:
        with io.FileIO(path, "r+") as file:
            file.truncate(os.fstat(file.fileno()).st_size)
    except OSError:
        return False
    return True


def _kept_name(path: str) -> str:
    folder, name = os.path.split(path)
    return os.path.join(folder, f".{name}{KEPT_SUFFIX}")


def _keep_aside(path: str) -> None:
    """A kept file that exists already is the result: another rank has moved it, or a set-up that
    was killed.
    """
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


def _has_content_of(path: str, held: IO[bytes]) -> bool:
    held.seek(0)
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return file.read() == held.read()
    return False
