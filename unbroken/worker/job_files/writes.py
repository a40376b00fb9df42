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
from functools import partial
from typing import IO, Any, NamedTuple

from unbroken.core.errors import Refused
from unbroken.core.launch.permissions import (
    Permission,
    allowing,
)
from unbroken.worker.attached_link import Continuing, Overwriting
from unbroken.worker.exits import uncatchable
from unbroken.worker.job_files.classify import Kind, is_of_kind, parents
from unbroken.worker.job_files.decide import Action, Operation, PathFacts, before_change
from unbroken.worker.job_files.process import JobFiles
from unbroken.worker.job_files.side_effects import PostponedWrite, guarded_standby
from unbroken.worker.job_files.versions import lend_name, return_name
from unbroken.worker.job_files.view import View
from unbroken.worker.record.callers import calling_module, is_loading_data, job_caller
from unbroken.worker.record.entries import is_training
from unbroken.worker.record.inputs import MAX_FILE_BYTES

ONE_OFF = (
    "the repeated set-up is about to move or remove {path}, which the first set-up has left alone. "
    "Take that work out of the script, or make the script skip it once it is done, and start the "
    "command again. To let it happen, set {allowing}"
)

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

    def __init__(self, files: JobFiles, view: View) -> None:
        self._files = files
        self._record = files.record
        self._view = view
        self._kept: set[str] = set()
        self._announced: set[tuple[str, int]] = set()
        files.put_results_back = self._put_results_back
        files.after_replay.callback(self._put_results_back)

    def open(self, open_file: Callable[..., Any], file: Any, mode: str) -> Any:
        """Open a file for writing. `open_file` has the job's arguments."""
        if self._can_postpone(file, mode):
            return self._postpone(open_file, self._view.path_of(file), mode)
        target = self.prepare(
            file, replaces="w" in mode, is_text="b" not in mode, is_exclusive="x" in mode
        )
        if target is None:
            return open_file()
        record, files = self._record, self._files
        if target.continues and "w" in mode and not _can_write_in_place(target.path):
            opened = open_file(opener=lambda *_: _open(os.devnull, os.O_WRONLY))
            record.call(files.logs.write_anew, target.path, opened, now=not files.is_replaying)
            return opened
        is_listed = (
            "a" not in mode and not target.continues and record.call(self._begin, target.path)
        )
        try:
            opened = open_file(opener=lambda _, flags: target.open(flags))
        except OSError:
            record.call(files.unfinished.end, target.path)
            raise
        if is_listed:
            files.unfinished.end_on_close(target.path, opened)
        self._follow(target, opened, mode)
        return opened

    def before_native(self, file: Any) -> Callable[[], object]:
        """Call before a library saves a file outside Python, and the result after that."""
        record, files = self._record, self._files
        target = self.prepare(file, replaces=True)
        if target is not None:
            self._before_save(target.path)
        if (
            target is None
            or is_training(record.section)
            or not record.call(self._begin, target.path)
        ):
            return do_nothing
        return partial(record.call, files.unfinished.end, target.path)

    def _before_save(self, path: str) -> None:
        files = self._files
        if is_training(self._record.section) and not files.is_replaying and not is_loading_data():
            files.own_saves.writing(path)

    def _begin(self, path: str) -> bool:
        """List a write as unfinished, if a restart would need the previous state of its file."""
        record, files = self._record, self._files
        if record.storage.is_paused or path in self._kept or files.has_stepped_without_run:
            return False
        if is_training(record.section):  # a new file is undone with its step
            return os.path.exists(path) and files.unfinished.begin(path)
        may_be_cache = files.is_surely_in_set_up and not files.is_replaying
        new = list(filter(files.outputs.is_new_folder, parents(path))) if may_be_cache else []
        is_new_log = is_of_kind(path, Kind.DESCRIPTION) and not (new or os.path.exists(path))
        if is_new_log or is_of_kind(path, Kind.TRACKER):
            return False
        return files.unfinished.begin(path, new[-1] if new else "")

    def _before_step_change(self, path: str, new_name: str = "") -> None:
        """A dataset's cache is in no snapshot, and a thread's write may belong to an older step."""
        record, files = self._record, self._files
        is_step = is_training(record.section) and not files.is_replaying
        is_main = threading.current_thread() is threading.main_thread()
        if is_step and is_main and record.has_outputs and not is_loading_data():
            files.undo.before_change(path, *record.moment, new_name=new_name)

    def decide_removal(
        self, file: Any, dir_fd: int | None = None, *, is_rename: bool = False
    ) -> Action:
        """Call before a path is removed or renamed. KEEP asks for `before_removal`."""
        path = "" if self._record.is_inside else self._view.path_of(file, dir_fd)
        if not path or os.getpid() != self._record.pid or job_caller() is None:
            return Action.PASS
        action = self._record.call(self._decide_removal, path, is_rename=is_rename)
        if action is Action.STOP:
            with uncatchable():
                raise Refused(ONE_OFF.format(path=path, allowing=allowing(Permission.MOVES)))
        return action or Action.PASS

    def _decide_removal(self, path: str, *, is_rename: bool) -> Action:
        record, files = self._record, self._files
        exists = os.path.lexists(path)
        is_visible = exists and not files.outputs.is_hidden(path, record.section)
        is_wanted = record.is_changed or Permission.MOVES in record.process.allowed
        is_checked = files.is_replaying and not (record.section or is_wanted)
        facts = PathFacts(
            exists,
            is_result=(is_visible or not is_rename) and self._view.holds_result(path),
            was_removed=not exists and files.repeats.was_removed(path, record.moment),
            is_spared_data=is_checked and files.repeats.is_spared_data(path),
        )
        action = before_change(files.start, Operation.REMOVE, facts)
        if action is Action.HIDE:
            self._view.hide_instead(path)
        elif action is Action.SKIP:
            files.repeats.removed(path, record.moment)
        return action

    def before_removal(self, file: Any, new_name: Any = "") -> None:
        record, files = self._record, self._files
        path = self._view.path_of(file)
        self._before_step_change(path, new_name and self._view.path_of(new_name))
        files.repeats.removed(path, record.moment)
        # The set-up could not make its files again from what it removes, or it publishes a folder.
        if not new_name or os.path.isdir(path) or not files.outputs.is_own(path):
            files.unfinished.end_folders(files.unfinished.in_new_folders)
        is_used = (
            record.section and record.is_set_up() and os.path.basename(path) in files.undo.reads
        )
        if is_used and not new_name:  # the code after a training will read it again in a restart
            record.process.ask(Overwriting(os.path.realpath(path), False, is_removal=True))

    def before_new_folder(self, file: Any) -> None:
        path = self._job_path(file)
        if path and not os.path.lexists(path) and job_caller() is not None:
            self._before_step_change(path)

    def _follow(self, target: Target, opened: Any, mode: str) -> None:
        record, files = self._record, self._files
        if target.continues:
            opened.seek(0, os.SEEK_END)
        # A step must not wait for a thread that writes a checkpoint.
        if not target.may_be_log and threading.current_thread() is threading.main_thread():
            files.logs.unfollowed.add(opened)
        if target.may_be_log:
            appends = target.continues or "a" in mode
            step = record.completed()
            record.call(
                files.logs.opened,
                target.path,
                opened,
                record.section,
                step,
                appends=appends,
                is_replaying=files.is_replaying,
            )

    def _can_postpone(self, file: Any, mode: str) -> bool:
        """A standby may log, and write its settings again.

        Other writes may be large, or be read back by native code.
        """
        effects = self._files.effects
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
            "a" in mode or self._files.logs.was_log(path) or os.path.getsize(path) <= MAX_FILE_BYTES
        )

    def _postpone(self, open_file: Callable[..., Any], path: str, mode: str) -> Any:
        """Collect what a standby writes.

        After its promotion, that is added to the real file, which takes over the descriptor.
        """
        record, files = self._record, self._files
        caller = calling_module()
        files.outputs.hidden.discard(path)
        start = (record.call(os.path.getsize, path) or 0) if "a" in mode else 0
        held = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
        held.truncate(start)  # a script writes its header only into an empty file
        opened = open_file(opener=lambda *_: os.dup(held.fileno()))
        reference = weakref.ref(opened)

        def is_complete() -> bool:
            file = reference()
            is_closed = file is None or file.closed
            return is_closed and "w" in mode and not files.logs.was_log(path)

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

        files.effects.postponed.append(PostponedWrite(path, write, is_complete, is_unchanged))
        files.effects.recreated.append(path)
        if (standby := guarded_standby()) is not None:
            standby.after_set_up.callback(files.effects.catch_up)
        files.effects.catch_up()  # the promotion may have come meanwhile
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
        record, files = self._record, self._files
        path = self._job_path(file)
        if not path:
            return None
        path = self._first_name(path)
        is_continued = caller.endswith(_OWN_CONTINUATION) or is_of_kind(path, Kind.TRACKER)
        is_text = is_text and not caller.endswith(_OWN_CONTINUATION)
        if files.is_replaying and is_text and files.logs.is_known(path):
            record.process.ask(Continuing(os.path.realpath(path)))
        exists = os.path.lexists(path)
        if exists and not (os.path.isfile(path) or os.path.islink(path)):
            return None
        was_hidden = exists and files.outputs.is_hidden(path, record.section)
        if exists and is_exclusive and not was_hidden:
            was_hidden = files.repeats.was_created(path, record.moment)
        continues = (
            exists and is_text and files.logs.continues(path, is_replaying=files.is_replaying)
        )
        if in_place and not (continues or is_continued) and (replaces or not exists):
            was_stand_in = path in files.undo.unavailable and os.path.islink(path)
            self._before_step_change(path)
            if was_stand_in and replaces:
                os.unlink(path)
        if replaces and not continues:
            self._before_replacing(path, in_place=in_place)
        if replaces and not is_text and is_of_kind(path, Kind.CHECKPOINT, Kind.SERIALISED):
            self._before_save(path)
        if replaces or not exists or files.outputs.is_own(path):
            self._written(path, existed=exists, was_hidden=was_hidden)
        name = path if path in self._view.aliases.values() else file
        return Target(path, name, was_hidden, continues, may_be_log=is_text)

    def _before_replacing(self, path: str, *, in_place: bool) -> None:
        record, files = self._record, self._files
        was_shown_first = bool(files.versions and files.versions.pop(os.path.realpath(path), ""))
        if files.is_replaying:
            self._view.replaced.add(path)
            files.unseen.discard(path)
        facts = PathFacts(os.path.isfile(path), is_result=self._is_result(path))
        action = before_change(files.start, Operation.OVERWRITE, facts)
        if action is Action.LEND_NAME:
            self._kept.add(path)
            lend_name(path)
            atexit.register(record.call, files.abandon_replay)
        elif action is Action.KEEP and (path, record.section) not in self._announced:
            self._announced.add((path, record.section))
            is_input = record.inputs.was_read(path) and not files.outputs.is_own(path)
            is_input = is_input and bool(record.section or files.is_surely_in_set_up)
            if is_input:
                files.unfinished.end_folders(files.unfinished.in_new_folders)
            was_read = os.path.basename(path) in files.undo.reads and not was_shown_first
            is_users = not (files.outputs.is_created(path) or is_of_kind(path, Kind.DESCRIPTION))
            overwriting = Overwriting(
                os.path.realpath(path),
                in_place,
                input_of=record.process.private.name if is_input else "",
                is_converted=was_read and is_users and files.is_replaying and not record.section,
                # The restored state takes the place of the script's own checkpoint.
                is_unseen=path in files.unseen and not is_of_kind(path, Kind.CHECKPOINT),
            )
            record.process.ask(overwriting)

    def reuse_folder(self, file: Any) -> bool:
        """Return True if the job creates a folder that only an earlier start has made: in its
        set-up, or in a repeated step.
        """
        record, files = self._record, self._files
        named = self._job_path(file)
        if not named or job_caller() is None:
            return False
        path = self._first_name(named)
        if not os.path.isdir(path):
            return False
        is_repeated = (
            record.section
            and files.outputs.is_new_to_process(path)
            and files.outputs.earlier[path].section == record.section
        )
        is_left_over = (is_repeated and bool(os.listdir(path))) or bool(
            (record.section or files.is_replaying)
            and files.repeats.was_created(path, record.moment)
        )
        if not (files.outputs.is_hidden(path, record.section) or is_left_over):
            return False
        if path != named:  # native code and other processes use the new name too
            with contextlib.suppress(FileExistsError):
                os.symlink(os.path.basename(path), named)
        self._written(
            path, existed=False, was_hidden=not is_training(record.section), is_folder=True
        )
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
        outputs = self._files.outputs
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
        record, files = self._record, self._files
        record.timestamps.created(path)
        files.outputs.written(path, *record.moment, existed=existed, is_folder=is_folder)
        if was_hidden and record.process.is_standby:
            files.effects.recreated.append(path)
        if was_hidden and record.process.has_other_nodes:
            record.storage.share()

    def _is_result(self, path: str) -> bool:
        record, files = self._record, self._files
        set_up_section = record.section - record.section % 2
        return files.is_replaying and files.outputs.is_from_later(path, set_up_section)

    def _put_results_back(self) -> None:
        """A set-up that was killed may have left some too."""
        outputs = self._files.outputs
        of_set_up = {
            path
            for path, output in outputs.earlier.items()
            if not output.section and outputs.is_from_later(path, 0)
        }
        for path in self._kept | of_set_up:
            return_name(path)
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


def _has_content_of(path: str, held: IO[bytes]) -> bool:
    held.seek(0)
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return file.read() == held.read()
    return False


def do_nothing() -> None:
    """The callback for a save that needs no follow-up."""
