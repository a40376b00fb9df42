"""Follow the saves that outlive their step, so that each is finished, repeated or named.

Step 30 calls `dcp.async_save`, which writes for ten more steps. If the job were killed in step 37
and resumed from step 36, nothing would ever write that checkpoint. So, while a save runs:

    repeated   The run takes no snapshot that it can put off. A restart then resumes before step 30,
               and saves again. That lasts at most `MAX_HOLD_S`.
    finished   A stop waits for the save, within the grace period.
    named      The run folder has a note of the save. If a restart resumes after the save's step all
               the same, it warns that the files may be incomplete. A file that was open is
               renamed, so that nothing takes it for a checkpoint.

A *save* is any of these, begun during the steps:

    a task of a thread pool, a thread    if a checkpoint library starts it, or if its function saves
    or a `multiprocessing` process       or uploads. That covers DCP, Lightning and torchtitan.
    another program, such as `cp`        if its command line names a checkpoint that the job wrote
    an order for a lasting process       if it has a checkpoint's path and content, until that file
                                         is written
    a checkpoint file                    from its opening to its closing, by any other thread

A thread that serves a queue or has a `while` loop is no save, and neither is an open log.
"""

from __future__ import annotations

import _thread
import atexit
import contextlib
import functools
import glob
import inspect
import io
import itertools
import multiprocessing
import os
import re
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from multiprocessing import queues
from multiprocessing.process import BaseProcess
from pathlib import Path
from types import CodeType
from typing import Any, NamedTuple

from unbroken.core.host.os import is_alive
from unbroken.core.log import logger
from unbroken.core.ports import Clock, SystemClock
from unbroken.diagnosis.stacks import own_stack, script_line
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.job_files.classify import Kind, is_of_kind, parents
from unbroken.worker.job_files.known_files import open_for_writing
from unbroken.worker.job_files.versions import remove, status_of
from unbroken.worker.record.callers import job_caller
from unbroken.worker.record.launch_record import LaunchRecord

INTERRUPTED = (
    "{what} may be incomplete. The job was still writing it in the background when it "
    "ended, and resumes after step {step}, which began that work. Check it before you use it"
)
HALF_WRITTEN = (
    "{what} was half written when the job ended, and is now {what}.incomplete. The job "
    "resumes after step {step}, which began that save"
)
ABANDONED = (
    "{what} is still being written in the background, and the grace period is nearly "
    "over, so it may stay incomplete. To wait longer, raise UNBROKEN_GRACE_S"
)

MAX_HOLD_S = 300.0
"""Snapshots are put off for at most this long. A failure costs all steps since the last one."""

ROUTINE_GAP = 2
"""A line that starts a save again within so many steps would leave no room for any snapshot."""

MAX_SAVES = 256
LOOK_S = 0.05
NOTES = "background"
INCOMPLETE = ".incomplete"
OPEN, RENAMED = "-open", "-renamed"
"""The endings of the note of a file that is being written, before and after its renaming."""

_CHECKPOINT_MODULE = re.compile(r"checkpoint|ckpt|\.async_plugin$")
_SAVING_FUNCTION = re.compile(r"(?i)save|upload|checkpoint|ckpt")
_SAVING_CALL = re.compile(
    r"(async_)?save(z|z_compressed|_file|_pretrained|_checkpoint|_model)?|upload\w*|dump|"
    r"copy(2|file|tree)"
)
_WHILE = re.compile(r"^\s*while\b", re.MULTILINE)
_MAX_PATH = 1024
_MAX_PARTS = 16


class Boundary(NamedTuple):
    """A point at which a snapshot can be taken. Later points compare as greater.

    Attributes:
        step: The number of finished steps.
        is_late: False for the point before that step's evaluation and saves.
    """

    step: int
    is_late: bool


@dataclass(eq=False)
class Save:
    """One piece of work in the background.

    Attributes:
        what: Its files, or the line that has started it, for a message.
        is_routine: Nearly every step starts such work, so it puts no snapshot off.
        expires_s: When a thread that is still alive turns out to be a service.
        is_open_file: `what` is certainly incomplete while this runs.
        boundary: The first one that it has outlived.
        note: Its file in the run folder, or "".
    """

    what: str
    is_running: Callable[[], bool]
    is_routine: bool
    expires_s: float = float("inf")
    is_open_file: bool = False
    boundary: Boundary | None = None
    note: str = ""


class BackgroundSaves:
    """The saves of one process.

    Args:
        record: The process's launch record.
        is_output: Returns True for a path that the job has written.
    """

    def __init__(self, record: LaunchRecord, is_output: Callable[[str], bool]) -> None:
        self._record = record
        self._is_output = is_output
        self._saves: set[Save] = set()
        self._patches = ExitStack()
        self._is_watching = False
        self._last_steps: dict[str, int] = {}
        """For each line that starts saves, the last step in which it did."""
        self._routine_lines: set[str] = set()
        self._holding_since_s: float | None = None
        self._numbers = itertools.count()
        self._has_exit_handler = False
        self._is_closed = False
        self.clock: Clock = SystemClock()

    # Noticing a save

    def watch(self) -> None:
        """Install the hooks. Call when a run opens."""
        if self._is_watching:
            return
        self._is_watching = True
        self._hook(ThreadPoolExecutor, "submit", self._before_task)
        self._hook(threading.Thread, "start", self._before_thread)
        self._hook(BaseProcess, "start", self._before_process)
        self._hook(queues.Queue, "put", self._before_order)
        self._hook(queues.JoinableQueue, "put", self._before_order)
        self._hook(queues.SimpleQueue, "put", self._before_order)
        self._hook(subprocess.Popen, "__init__", self._before_program)

    def stop_watching(self) -> None:
        """Remove the hooks. The saves that have begun are still followed to their end."""
        self._is_watching = False
        self._patches.close()

    def close(self) -> None:
        """Forget all saves and leave their notes, as the end of the process does."""
        self.stop_watching()
        self._is_closed = True
        self._saves = set()

    def _hook(self, owner: type, name: str, before: Callable[..., Any]) -> None:
        """`before` gets the call's arguments. It returns None, or a function for its result."""
        original, record = getattr(owner, name), self._record

        @functools.wraps(original)
        def starting(*args: Any, **kwargs: Any) -> Any:
            is_jobs = os.getpid() == record.pid and job_caller() is not None
            started = record.call(before, *args, **kwargs) if is_jobs else None
            try:
                result = original(*args, **kwargs)
            except BaseException as error:  # hide this frame, or the error would count as ours
                error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
                raise
            if started is not None:
                record.call(started, result)
            return result

        self._patches.enter_context(Patch(declared.BACKGROUND_SAVES, owner, **{name: starting}))

    def _before_task(
        self, pool: Any = None, function: Any = None, /, *args: Any, **kwargs: Any
    ) -> Callable[[Any], object] | None:
        if not _is_save(function):
            return None
        paths = _paths_among([*args, *kwargs.values()])
        return lambda future: self._add(paths, lambda: not future.done())

    def _before_thread(self, thread: threading.Thread) -> Callable[[Any], object] | None:
        function, paths = _target_of(thread)
        is_pool = str(getattr(function, "__module__", "")).startswith("concurrent.futures")
        if is_pool or not _is_save(function) or _is_service(function):
            return None
        expires_s = self.clock.monotonic() + MAX_HOLD_S
        return lambda _: self._add(paths, lambda: _is_busy(thread), expires_s)

    def _before_process(self, process: BaseProcess) -> Callable[[Any], object] | None:
        """A daemon is a loader's worker, or waits for orders, as DCP's checkpoint process does."""
        function, paths = _target_of(process)
        if process.daemon or not _is_save(function) or _is_service(function):
            return None
        return lambda _: self._add(paths, functools.partial(is_alive, process.pid or 0))

    def _before_order(
        self, queue: Any, order: Any = None, /, *_: Any, **__: Any
    ) -> Callable[[Any], object] | None:
        """A path without content may be meant for reading, as by an evaluator."""
        parts = [*order.values()] if isinstance(order, dict) else order
        if not isinstance(parts, tuple | list) or not any(map(_is_content, parts[:_MAX_PARTS])):
            return None
        paths = [
            path
            for path in _paths_among(parts[:_MAX_PARTS])
            if is_of_kind(path, Kind.CHECKPOINT, Kind.SERIALISED)
        ]
        if not paths:
            return None
        is_running = functools.partial(_is_unwritten, paths[0], _version_of(paths[0]))
        return lambda _: self._add(paths, is_running, self.clock.monotonic() + MAX_HOLD_S)

    def _before_program(
        self, program: subprocess.Popen[Any], args: Any = (), *_: Any, **__: Any
    ) -> Callable[[Any], object] | None:
        """Only the files are named, because the other arguments may hold a secret."""
        command = [args] if isinstance(args, str | bytes | os.PathLike) else args
        if not isinstance(command, list | tuple):  # an iterator can be read only once
            return None
        texts = [os.fsdecode(one) for one in command if isinstance(one, str | bytes | os.PathLike)]
        words = [word for text in texts for word in re.split(r"""[\s'";]+""", text) if word]
        paths = [path for path in map(os.path.abspath, words) if self._is_own_checkpoint(path)]
        if not paths:
            return None
        copies = [f"the copy of {path}" for path in paths]
        return lambda _: self._add(copies, functools.partial(is_alive, program.pid))

    def _is_own_checkpoint(self, path: str) -> bool:
        is_named = is_of_kind(path, Kind.CHECKPOINT, Kind.SERIALISED)
        is_inside = any(is_of_kind(folder, Kind.CHECKPOINT) for folder in parents(path))
        return (is_named or is_inside) and self._is_output(path)

    def file_opened(self, path: str, is_open: Callable[[], bool]) -> None:
        """Follow a checkpoint file that a thread other than the main one has begun to write."""
        if self._is_watching:
            self._add([path], is_open, is_open_file=True)

    def _add(
        self,
        paths: list[str],
        is_running: Callable[[], bool],
        expires_s: float = float("inf"),
        *,
        is_open_file: bool = False,
    ) -> None:
        line, step = script_line(own_stack()), self._record.completed()
        # Several shards of one save begin in the same step.
        if step != (last_step := self._last_steps.get(line, step)):
            is_routine = 0 < step - last_step <= ROUTINE_GAP
            (self._routine_lines.add if is_routine else self._routine_lines.discard)(line)
        self._last_steps[line] = step
        if len(self._saves) >= MAX_SAVES:
            self.running()
        if len(self._saves) < MAX_SAVES:
            what = paths[0] if paths else f"the output of {line or 'a thread'}"
            is_routine = line in self._routine_lines
            self._saves.add(Save(what, is_running, is_routine, expires_s, is_open_file))

    # At a boundary and at a stop

    def running(self) -> list[Save]:
        """Return the saves that have not ended, and drop the notes of the others."""
        now_s = self.clock.monotonic()
        for save in list(self._saves):
            if now_s > save.expires_s or not save.is_running():
                self._saves.discard(save)
                if save.note:
                    remove(save.note)
        return list(self._saves)

    def holds_snapshots(self) -> bool:
        """Return True if a snapshot now would keep a restart from repeating a running save."""
        if not any(not save.is_routine for save in self.running()):
            self._holding_since_s = None
            return False
        if self._holding_since_s is None:
            self._holding_since_s = self.clock.monotonic()
        return self.clock.monotonic() - self._holding_since_s < MAX_HOLD_S

    @property
    def is_idle(self) -> bool:
        """True if there is nothing to look at. This costs a step nothing."""
        return not self._saves and self._holding_since_s is None

    def reached(self, boundary: Boundary) -> None:
        """Note each save that outlives this boundary in the run folder."""
        for save in self.running():
            is_first = save.boundary is None
            save.boundary = save.boundary or boundary
            # Work of every step is mostly over by the next, and a note would cost each step a file.
            if not save.note and not (is_first and save.is_routine):
                self._write_note(save, save.boundary)

    def _write_note(self, save: Save, boundary: Boundary) -> None:
        record = self._record
        numbers = (record.section, *boundary, record.storage.rank, next(self._numbers))
        name = "-".join(str(int(one)) for one in numbers) + (OPEN if save.is_open_file else "")
        save.note = os.path.join(self._notes_in(), name)
        with contextlib.suppress(OSError):  # the job's own save meets the same outage
            with contextlib.suppress(FileExistsError):
                os.mkdir(self._notes_in())
            Path(save.note).write_bytes(os.fsencode(save.what))
        if not self._has_exit_handler:
            self._has_exit_handler = True
            atexit.register(record.call, self._at_exit)
        with contextlib.suppress(RuntimeError):  # the next boundary drops the note instead
            _thread.start_new_thread(self._drop_note_at_end, (save,))

    def _drop_note_at_end(self, save: Save) -> None:
        """A kill may come long before the next boundary, or after the last."""
        while save in self._saves and self._record.call(self.running) is not None:
            threading.Event().wait(LOOK_S)
        if not self._is_closed:  # the save may have ended just before it got its note
            self._record.call(remove, save.note)

    def _at_exit(self) -> None:
        if os.getpid() == self._record.pid:
            self.running()

    def warn_of_running(self) -> None:
        """Name the saves for which a stop cannot wait any longer."""
        for what in sorted({save.what for save in self.running()}):
            logger.warning(ABANDONED.format(what=what))

    # After a restart

    def rename_incomplete(self, directory: str) -> None:
        """Take the final names from the files that an earlier start has left open.

        Call before the set-up, which may look for its newest checkpoint.
        """
        for note in glob.glob(f"{glob.escape(self._notes_in(directory))}/*{OPEN}"):
            with contextlib.suppress(OSError):  # another rank was first
                path = os.fsdecode(Path(note).read_bytes())
                os.rename(path, path + INCOMPLETE)
                os.rename(note, note.removesuffix(OPEN) + RENAMED)

    def warn_of_interrupted(self, resumed: Boundary) -> None:
        """Name the saves that an earlier start has not finished, and this one will not repeat.

        Call on one rank, before any rank trains.
        """
        texts: dict[str, str] = {}
        for note in glob.glob(f"{glob.escape(self._notes_in())}/{self._record.section}-*"):
            with contextlib.suppress(OSError, ValueError):
                step, is_late = map(int, os.path.basename(note).split("-")[1:3])
                what, is_renamed = os.fsdecode(Path(note).read_bytes()), note.endswith(RENAMED)
                if Boundary(step, bool(is_late)) > resumed:
                    if is_renamed:
                        remove(what + INCOMPLETE)
                elif is_renamed:
                    texts[what] = HALF_WRITTEN.format(what=what, step=step)
                else:
                    texts.setdefault(what, INTERRUPTED.format(what=what, step=step))
            remove(note)
        for what, text in sorted(texts.items()):
            # The files in a folder say nothing new, and a sharded save has thousands.
            if texts.keys().isdisjoint(parents(what)):
                logger.warning(text)

    def _notes_in(self, directory: str = "") -> str:
        return os.path.join(os.path.dirname(self._record.storage.kept_folder(directory)), NOTES)


def _code_of(function: Any) -> CodeType | None:
    while isinstance(function, functools.partial):
        function = function.func
    return getattr(inspect.unwrap(function), "__code__", None)


def _is_save(function: Any) -> bool:
    """Return True if the function that is about to run in the background looks like a save."""
    caller = job_caller()
    if caller is not None and _CHECKPOINT_MODULE.search(str(caller.f_globals.get("__name__"))):
        return True
    code = _code_of(function)
    if code is None:
        return False
    is_copy = getattr(function, "__module__", "") == "shutil"
    is_named = bool(_SAVING_FUNCTION.search(code.co_name))
    return is_copy or is_named or any(map(_SAVING_CALL.fullmatch, code.co_names))


def _is_service(function: Any) -> bool:
    """Return True for a function such as `while True: sleep(60); save()`, which may never end."""
    code = _code_of(function)
    with contextlib.suppress(OSError, TypeError):  # its source is not available
        return code is not None and bool(_WHILE.search(inspect.getsource(code)))
    return False


def _is_busy(thread: threading.Thread) -> bool:
    """Return False once a thread has ended, or waits for an item of a queue."""
    frame = sys._current_frames().get(thread.ident or 0)
    while frame is not None and frame.f_globals.get("__name__") == "threading":
        frame = frame.f_back
    is_served = frame is not None and frame.f_globals.get("__name__") == "queue"
    return thread.is_alive() and not is_served


def _is_content(value: Any) -> bool:
    """Return True for what a checkpoint is made of: bytes, or a state dict."""
    return isinstance(value, bytes | bytearray | io.BytesIO | dict)


def _version_of(path: str) -> tuple[int, int] | None:
    status = status_of(path)
    return None if status is None else (status.st_ino, status.st_mtime_ns)


def _is_unwritten(path: str, before: tuple[int, int] | None) -> bool:
    """Return True until a child process has written this file or folder anew, and closed it."""
    if _version_of(path) in (None, before):
        return True
    written = open_for_writing(child.pid or 0 for child in multiprocessing.active_children())
    return any(path in (one, *parents(one)) for one in written)


def _target_of(worker: Any) -> tuple[Any, list[str]]:
    """Return the function of a thread or a process, and the paths among its arguments."""
    function = getattr(worker, "_target", None) or worker.run
    args, kwargs = getattr(worker, "_args", ()), getattr(worker, "_kwargs", {})
    given = [*args] if isinstance(args, tuple | list) else []
    return function, _paths_among([*given, *(kwargs.values() if isinstance(kwargs, dict) else ())])


def _paths_among(arguments: Iterable[Any]) -> list[str]:
    """Return the arguments that look like paths, last first, because a target follows its source.

    DCP's `FileSystemWriter` has its folder as `path`.
    """
    paths = []
    for argument in arguments:
        value = getattr(argument, "__dict__", {}).get("path", argument)
        text = os.fsdecode(value) if isinstance(value, str | os.PathLike) else ""
        is_path = os.sep in text or is_of_kind(text, Kind.CHECKPOINT, Kind.SERIALISED)
        if is_path and text.isprintable() and len(text) < _MAX_PATH:
            # The rest of a URL may be a signature or a password.
            is_url = "://" in text
            paths.append(
                re.sub(r"\?.*|(?<=://)[^/]*@", "", text) if is_url else os.path.abspath(text)
            )
    return paths[::-1]
