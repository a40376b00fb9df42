"""Do what must happen before the job creates, overwrites, renames or removes a path.

The hooks of `hooks.py` call `Writes`. It finds out the facts about the path, gets an action from
the table in `decide.py`, carries the action out, and records the path as an output of the job.

For example, a set-up saves the initial model with `open("out/best.pt", "wb")`. At the first start,
the path is only recorded. At a restart, the file holds the best model of the training. That is a
*result*, so it is moved aside for as long as the set-up runs, and then gets its name back.

The terms in this module:

    set-up         the script's code before a training loop, which each restart runs again
    start          one execution of the script from its first line: the first one, or a restart
    record         the launch record, which lists what each start has read and written
    output         a path that the job has written
    result         an output of a training, or of later code
    hidden         on the disk, but absent for a restart, because the first start did not find it
    left over      on the disk only because an earlier start has got this far
    lost steps     the steps after the snapshot from which a restart resumes
    repeated code  what a restart or a hot standby runs before the interrupted training goes on.
                   That is also called the replay, and does not include the lost steps.
    moment         the section (0 before the first training, 1 in it, 2 after it, and so on), and
                   the number of finished steps. "Here" in `was_created_here` means at this moment.

`record.call(function)` runs our own code with the hooks off. It returns None without a call if such
code is running already, or if an error of ours has turned the record off. `job_caller()` is None if
the call comes from unbroken, or from a library that looks after its own files, such as `triton` or
`wandb`. Such a call is not recorded.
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
from unbroken.core.options.permissions import Permission, allowing
from unbroken.worker.attached_link import Continuing
from unbroken.worker.exits import uncatchable
from unbroken.worker.job_files.classify import Kind, is_of_kind
from unbroken.worker.job_files.decide import Action, Fact, Operation, action_for
from unbroken.worker.job_files.phase import REPEATED_CODE, STEPS
from unbroken.worker.job_files.process import JobFiles
from unbroken.worker.job_files.side_effects import PostponedWrite, guarded_standby
from unbroken.worker.job_files.versions import move_result_aside, move_result_back
from unbroken.worker.job_files.view import View
from unbroken.worker.record.callers import calling_module, is_loading_data, job_caller
from unbroken.worker.record.inputs import MAX_FILE_BYTES

ONE_OFF = (
    "the repeated set-up is about to move or remove {path}, which the first set-up has left alone. "
    "Take that work out of the script, or make the script skip it once it is done, and start the "
    "command again. To let it happen, set {allowing}"
)

MAX_POSTPONED = 256
"""A standby waits before it opens more logs than this. Each holds a descriptor."""

_LIGHTNING_CSV_LOGGER = ".loggers.csv_logs."
"""This module writes its file again for each new column. `attach/log_files.py` continues it."""

_real_open = os.open


def do_nothing() -> None:
    """The callback for a write whose end need not be noted."""


class Target(NamedTuple):
    """A file that the job is about to write.

    Attributes:
        path: The absolute path under which the file is recorded.
        name: What to pass to the operating system.
        action: What the table has chosen for the call.
        is_reused: The file is left over from an earlier start, so `O_EXCL` must not fail.
        continues_log: The file is a log that must keep its rows, even with mode "w".
        may_be_log: The file is opened as text.
    """

    path: str
    name: Any
    action: Action = Action.PASS
    is_reused: bool = False
    continues_log: bool = False
    may_be_log: bool = False

    def opener(self, name: Any, flags: int) -> int:
        """Return a descriptor for `open`. The arguments are what the job has asked for."""
        if self.continues_log:
            flags &= ~(os.O_TRUNC | os.O_EXCL)
        elif self.is_reused and flags & os.O_EXCL:
            flags = flags & ~os.O_EXCL | os.O_TRUNC
        return _real_open(self.name, flags, 0o666)


class Writes:
    """The changes that one process makes to files."""

    def __init__(self, files: JobFiles, view: View) -> None:
        self._files = files
        self._record = files.record
        self._view = view
        self._moved_aside: set[str] = set()
        files.put_results_back = self._put_results_back
        files.after_replay.callback(self._put_results_back)

    # Opening a file for writing

    def open(self, open_file: Callable[..., Any], file: Any, mode: str) -> Any:
        """Open a file with mode "w", "a" or "x". `open_file` is `open` with the job's arguments."""
        if self._can_postpone(file, mode):
            return self._postpone(open_file, self._view.path_of(file), mode)
        target = self.prepare(file, _operation_of(mode), is_text="b" not in mode)
        if target is None:
            return open_file()
        record, files = self._record, self._files
        if target.continues_log and "w" in mode and not _can_write_in_place(target.path):
            # A mounted bucket cannot add to a file. The script's text is discarded until `Logs` has
            # written the old rows again, and has connected this file object to the new file.
            opened = open_file(opener=lambda *_: _real_open(os.devnull, os.O_WRONLY))
            record.call(files.logs.write_anew, target.path, opened)
            return opened

        is_written_whole = "a" not in mode and not target.continues_log
        is_listed = is_written_whole and self._list_as_unfinished(target.path)
        try:
            opened = open_file(opener=target.opener)
        except OSError:
            record.call(files.unfinished.end, target.path)
            raise
        if is_listed:
            files.unfinished.end_on_close(target.path, opened)
        self._track_open_file(target, opened, mode)
        if is_written_whole and not _is_main_thread() and _is_checkpoint_file(target.path):
            reference = weakref.ref(opened)
            self._note_background_save(
                target.path, lambda: not getattr(reference(), "closed", True)
            )
        return opened

    def before_native(self, file: Any) -> Callable[[], object]:
        """Record a file that `torch.save` or safetensors is about to write outside Python.

        Their wrappers are in `own_checkpoints.py`. Returns the function to call once the file is
        complete.
        """
        target = self.prepare(file, Operation.OVERWRITE)
        if target is None:
            return do_nothing
        self._note_own_save(target.path)
        if self._list_as_unfinished(target.path, is_native=True):
            return partial(self._record.call, self._files.unfinished.end, target.path)
        if _is_main_thread():
            return do_nothing
        is_written = threading.Event()
        self._note_background_save(target.path, lambda: not is_written.is_set())
        return is_written.set

    def _note_background_save(self, path: str, is_open: Callable[[], bool]) -> None:
        """Note a checkpoint that a thread is writing, so that snapshots and a stop wait for it."""
        if self._files.phase in STEPS and not is_loading_data():
            self._record.call(self._files.background.file_opened, path, is_open)

    def _list_as_unfinished(self, path: str, *, is_native: bool = False) -> bool:
        """Have a restart take this write back if a failure interrupts it (see `unfinished.py`).

        Returns True if the file is listed. The caller must then report the end of the write.
        """
        if path in self._moved_aside:  # its previous version is safe already
            return False
        return bool(self._record.call(self._files.list_as_unfinished, path, is_native=is_native))

    def _note_own_save(self, path: str) -> None:
        """Note a file that may be the script's own checkpoint, so that unbroken takes one too.

        A file that a dataset writes is only its cache.
        """
        if self._files.phase in STEPS and not is_loading_data():
            self._files.own_saves.writing(path)

    def _track_open_file(self, target: Target, opened: Any, mode: str) -> None:
        """Have each snapshot flush the file and, if it is text, store its length."""
        record, logs = self._record, self._files.logs
        if target.continues_log:
            opened.seek(0, os.SEEK_END)
        if target.may_be_log:
            appends = target.continues_log or "a" in mode
            record.call(logs.opened, target.path, opened, *record.moment, appends=appends)
        elif _is_main_thread():  # a step must not wait for a thread that writes a checkpoint
            logs.binary_files.add(opened)

    # Creating or overwriting a path, in any way

    def prepare(
        self, file: Any, operation: Operation, *, is_text: bool = False, in_place: bool = True
    ) -> Target | None:
        """Apply the rules for a path that is about to be written, and record it as an output.

        Args:
            file: The path as the job has named it.
            operation: CREATE, OVERWRITE, APPEND or LINK.
            is_text: The file is opened as text, and so may be a log.
            in_place: False if another file is renamed to this path.

        Returns:
            None if the call is not recorded, and must be made as it is.
        """
        self._view.hold_standby(file)
        if operation is not Operation.OVERWRITE:
            self._view.before_use(file)
        caller = job_caller()
        if caller is None:
            return None
        module = f"{caller.f_globals.get('__name__')}."
        return self._record.call(
            self._prepare, file, operation, module, is_text=is_text, in_place=in_place
        )

    def _prepare(
        self, file: Any, operation: Operation, module: str, *, is_text: bool, in_place: bool = True
    ) -> Target | None:
        files, phase = self._files, self._files.phase
        path = self._output_path(file)
        if not path:
            return None
        path = self._first_name(path)
        is_lightning_csv = module.endswith(_LIGHTNING_CSV_LOGGER)
        is_text = is_text and not is_lightning_csv
        if phase in REPEATED_CODE and is_text and files.logs.is_from_earlier_start(path):
            # The set-up may have run `rm -rf out`. The launcher then puts the log back first.
            self._record.process.ask(Continuing(os.path.realpath(path)))
        exists = os.path.lexists(path)
        if exists and not (os.path.isfile(path) or os.path.islink(path)):  # a pipe or a folder
            return None

        overwrites = operation is Operation.OVERWRITE
        is_left_over = exists and files.is_hidden(path)
        if exists and not is_left_over and operation in (Operation.CREATE, Operation.LINK):
            is_left_over = files.was_created_here(path)
        continues_log = exists and is_text and files.logs.continues(path)
        facts = {
            # A dangling link has no content that an overwrite could destroy.
            Fact.EXISTS: os.path.isfile(path) if overwrites else exists,
            Fact.LEFT_OVER: is_left_over,
            Fact.RESULT: overwrites and files.is_result(path),
        }
        action = action_for(phase, operation, facts)

        # A restart cuts a log back to its length at the snapshot, so a log needs no undo. For a
        # rename, `before_removal` has noted both names already.
        is_log = continues_log or is_lightning_csv or is_of_kind(path, Kind.TRACKER)
        if Action.NOTE_FOR_UNDO in action and in_place and not is_log:
            # `undo.py` makes a dangling link for a file that a lost step has removed, so that the
            # repeated steps find its name. Nothing can be written through that link.
            is_stand_in = path in files.undo.unavailable and os.path.islink(path)
            self._note_for_undo(path)
            if is_stand_in and overwrites:
                os.unlink(path)
        if overwrites and not continues_log:
            self._before_overwrite(path, action, in_place=in_place)
        if overwrites and not is_text and is_of_kind(path, Kind.CHECKPOINT, Kind.SERIALISED):
            self._note_own_save(path)
        # The user's file does not become an output because the job adds a row to it.
        if overwrites or not exists or files.outputs.is_own(path):
            self._record_output(path, existed=exists, was_hidden=is_left_over)

        name = path if path in self._view.aliases.values() else file
        # `os.open` may add `O_EXCL` to any operation.
        is_reused = action_for(phase, Operation.CREATE, facts) is Action.REUSE
        return Target(path, name, action, is_reused, continues_log, may_be_log=is_text)

    def _before_overwrite(self, path: str, action: Action, *, in_place: bool) -> None:
        files = self._files
        # From now on, the job must read the new file instead of a kept version of it.
        had_old_version = files.stop_showing_version(path)
        if files.phase in REPEATED_CODE:
            files.rewritten.add(path)
            files.unseen.discard(path)
        if action is Action.MOVE_RESULT_ASIDE:
            self._moved_aside.add(path)
            move_result_aside(path)
            atexit.register(self._record.call, files.abandon_replay)
        elif Action.KEEP_VERSION in action:
            files.announce_overwrite(path, in_place=in_place, had_old_version=had_old_version)

    def _put_results_back(self, stays: Callable[[str], bool] = lambda _: False) -> None:
        """Give the results their names again. A set-up that was killed may have moved some too."""
        for path in self._moved_aside | self._files.outputs.rewritten_by_training():
            if not stays(path):
                move_result_back(path)
        self._files.rewritten.clear()

    def _note_for_undo(self, path: str, new_name: str = "") -> None:
        """Record the state of a path that this step changes.

        A dataset's cache is in no snapshot, and a thread's write may belong to an older step.
        """
        record = self._record
        if _is_main_thread() and record.has_outputs and not is_loading_data():
            self._files.undo.before_change(path, *record.moment, new_name=new_name)

    def _record_output(
        self, path: str, *, existed: bool, was_hidden: bool, is_folder: bool = False
    ) -> None:
        self._record.timestamps.created(path)
        if self._record.section and not is_folder and not is_loading_data():
            self._files.temporary.written(path)
        self._files.outputs.written(
            path, *self._record.moment, existed=existed, is_folder=is_folder
        )
        if was_hidden:
            self._files.show_to_other_ranks(path)
        elif not existed:
            self._files.recreated.created(path)
        if is_folder and not self._record.section and is_of_kind(path, Kind.OF_ONE_LAUNCH):
            self._record.share_set_up()

    def _output_path(self, file: Any) -> str:
        """Return the absolute path, or "" if this process records no outputs, as in a fork."""
        record = self._record
        return self._view.path_of(file) if record.has_outputs and os.getpid() == record.pid else ""

    def _first_name(self, path: str) -> str:
        """Return the first start's name for an output that is named after the time.

        The hook of `strftime` cannot repeat `int(time.time())` or a shell's `date`. Any other path
        is returned as it is.
        """
        outputs = self._files.outputs
        is_new = bool(outputs.hidden) and not os.path.lexists(path)
        if is_new and (first := outputs.named_after_other_time(path)):
            self._view.aliases[path] = first
            return first
        return path

    def temporary_file(self, path: str, flags: int) -> int:
        """Open a file of an earlier start in place of a new one from `tempfile`."""
        self._prepare(path, Operation.OVERWRITE, "", is_text=False)
        return _real_open(path, flags & ~os.O_EXCL | os.O_TRUNC, 0o600)

    # Folders

    def reuse_folder(self, file: Any) -> bool:
        """Take over a folder that only an earlier start has made. Returns False for any other."""
        files = self._files
        named = self._output_path(file)
        if not named or job_caller() is None:
            return False
        path = self._first_name(named)
        if not os.path.isdir(path):
            return False
        is_left_over = files.is_left_over_folder(path) or files.is_hidden(path)
        facts = {Fact.EXISTS: True, Fact.LEFT_OVER: is_left_over}
        if action_for(files.phase, Operation.MKDIR, facts) is not Action.REUSE:
            return False
        if path != named:  # native code and other processes use the new name too
            with contextlib.suppress(FileExistsError):
                os.symlink(os.path.basename(path), named)
        was_hidden = files.phase not in STEPS
        self._record_output(path, existed=False, was_hidden=was_hidden, is_folder=True)
        return True

    def before_new_folder(self, file: Any) -> None:
        """Record, for the undo of this step, that a folder did not exist."""
        if path := self._output_path(file):
            facts = {Fact.EXISTS: os.path.lexists(path)}
            action = action_for(self._files.phase, Operation.MKDIR, facts)
            if Action.NOTE_FOR_UNDO in action and job_caller() is not None:
                self._note_for_undo(path)

    def record_new_folder(self, file: Any) -> None:
        """Record a folder that the job has just created."""
        if (path := self._output_path(file)) and job_caller() is not None:
            self._record_output(path, existed=False, was_hidden=False, is_folder=True)

    # Removing and renaming

    def decide_removal(self, file: Any, operation: Operation, dir_fd: int | None = None) -> Action:
        """Return what to do about a path that is about to be removed or renamed.

        After HIDE or SKIP, the caller must not make the call. After KEEP_VERSION, it must call
        `before_removal` first.

        Raises:
            Refused: A repeated set-up is about to move more of the user's data than the first. For
                example, it moves a tenth of the files to a validation folder at each start. The
                files that the first set-up has left beside those are *spared data*.
        """
        path = "" if self._record.is_inside else self._view.path_of(file, dir_fd)
        if not path or os.getpid() != self._record.pid or job_caller() is None:
            return Action.PASS
        action = self._record.call(self._decide_removal, path, operation)
        if action is Action.STOP:
            with uncatchable():
                raise Refused(ONE_OFF.format(path=path, allowing=allowing(Permission.MOVES)))
        return action or Action.PASS

    def _decide_removal(self, path: str, operation: Operation) -> Action:
        files = self._files
        exists = os.path.lexists(path)
        # A set-up that renames a path which it cannot see has just written that path natively.
        is_new_source = operation is Operation.RENAME and (not exists or files.is_hidden(path))
        facts = {
            Fact.EXISTS: exists,
            Fact.RESULT: not is_new_source and files.holds_results(path),
            Fact.REMOVED_ALREADY: not exists and files.was_removed_here(path),
            Fact.SPARED_DATA: exists and files.is_spared_data(path),
        }
        action = action_for(files.phase, operation, facts)
        if action is Action.HIDE:
            self._view.hide_instead_of_removing(path)
        elif action is Action.SKIP:
            files.repeats.removed(path, self._record.moment)
        return action

    def before_removal(self, file: Any, action: Action, new_name: Any = "") -> None:
        """Record that a path is removed, or is renamed to `new_name`."""
        files = self._files
        path = self._view.path_of(file)
        if Action.NOTE_FOR_UNDO in action:
            self._note_for_undo(path, new_name and self._view.path_of(new_name))
        files.repeats.removed(path, self._record.moment)
        # A folder that the first set-up creates may be a half-built cache, which a restart would
        # take away. Such folders count as complete after a removal, because the set-up could not
        # fill them again from an archive that is gone. The same holds once it has moved a user's
        # file, or has given a folder its final name. Renaming a file of its own changes nothing.
        if not new_name or os.path.isdir(path) or not files.outputs.is_own(path):
            files.unfinished.end_folders(files.unfinished.in_new_folders)
        if not new_name:
            files.announce_removal(path)

    # The logs and settings of a hot standby

    def _can_postpone(self, file: Any, mode: str) -> bool:
        """Return True if a standby opens a log or a small text, and so need not wait.

        Other writes may be large, or be read back by native code.
        """
        guard = self._files.standby_guard
        if (
            guarded_standby() is None
            or mode not in ("a", "at", "ab", "w", "wt")
            or len(guard.postponed) >= MAX_POSTPONED
        ):
            return False
        path = self._view.path_of(file)
        is_small_or_log = self._record.call(self._is_small_or_log, path, mode)
        return bool(is_small_or_log) and guard.disturbs(path) and job_caller() is not None

    def _is_small_or_log(self, path: str, mode: str) -> bool:
        if not os.path.isfile(path):
            return False
        is_log = "a" in mode or self._files.logs.was_log(path)
        return is_log or os.path.getsize(path) <= MAX_FILE_BYTES

    def _postpone(self, open_file: Callable[..., Any], path: str, mode: str) -> Any:
        """Return a file object whose text goes into a temporary file for now.

        After the standby's promotion, that text is added to the real file, which then takes over
        the descriptor.
        """
        record, files, guard = self._record, self._files, self._files.standby_guard
        module = calling_module()
        files.outputs.hidden.discard(path)
        old_size = (record.call(os.path.getsize, path) or 0) if "a" in mode else 0
        temporary = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
        temporary.truncate(old_size)  # a script writes its header only into an empty file
        opened = open_file(opener=lambda *_: os.dup(temporary.fileno()))
        reference = weakref.ref(opened)  # a script may rely on the file being closed when dropped

        def is_complete() -> bool:
            file = reference()
            is_closed = file is None or file.closed
            return is_closed and "w" in mode and not files.logs.was_log(path)

        def is_unchanged() -> bool:
            return is_complete() and bool(record.call(_has_content_of, path, temporary))

        def write() -> None:
            if is_unchanged():  # another rank may be reading the file just now
                record.call(self._record_output, path, existed=True, was_hidden=False)
                temporary.close()
                return
            is_text = "b" not in mode
            target = record.call(self._prepare, path, _operation_of(mode), module, is_text=is_text)
            target = target or Target(path, path)
            with temporary, open(path, f"{mode[0]}b", opener=target.opener) as real:
                file = reference()
                if file is None or file.closed:
                    file = real
                else:
                    file.flush()
                    os.dup2(real.fileno(), file.fileno(), inheritable=False)
                real.seek(0, os.SEEK_END)
                self._track_open_file(target, file, mode)
                temporary.seek(old_size)
                shutil.copyfileobj(temporary, getattr(file, "buffer", file))
                file.flush()

        guard.postponed.append(PostponedWrite(path, write, is_complete, is_unchanged))
        guard.recreated.append(path)
        if (standby := guarded_standby()) is not None:
            standby.after_set_up.callback(guard.make_postponed_writes)
        guard.make_postponed_writes()  # the promotion may have come meanwhile
        return opened


def _operation_of(mode: str) -> Operation:
    if "w" in mode:
        return Operation.OVERWRITE
    return Operation.CREATE if "x" in mode else Operation.APPEND


def _is_checkpoint_file(path: str) -> bool:
    """Return True if a thread that has this file open is probably saving a checkpoint.

    A format such as `.h5` does not count, because a thread may keep such a file open for good.
    """
    is_named = is_of_kind(path, Kind.CHECKPOINT, Kind.SERIALISED)
    has_suffix = bool(os.path.splitext(path)[1])  # `log-step5` is no checkpoint
    return is_named and has_suffix and not is_of_kind(path, Kind.STREAM)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _can_write_in_place(path: str) -> bool:
    """Return False for a file that can only be written from its start, as in a mounted bucket."""
    try:
        with io.FileIO(path, "r+") as file:
            file.truncate(os.fstat(file.fileno()).st_size)
    except OSError:
        return False
    return True


def _has_content_of(path: str, other: IO[bytes]) -> bool:
    other.seek(0)
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return file.read() == other.read()
    return False
