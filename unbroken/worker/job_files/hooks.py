"""Replace `open`, `os.rename` and Python's other file functions in a worker.

A *worker* is a process that runs the user's script. Each *start* of the script adds the paths that
it writes, its *outputs*, to the *launch record*. With that list, a restart can run the *set-up*,
which is the code before the training, a second time without harm. `current.install` creates the
hooks.

Each replacement gets the original function as its first argument, and has the same three parts:

1. Pass on a call whose path cannot be recorded, or that is not the job's: it comes from unbroken,
   or from a library that looks after its own files, such as `triton` or `wandb`.
2. Ask `writes.py` (for a change) or `view.py` (for a read) what to do. Both look the answer up in
   the table of `decide.py`, by the process's phase and the operation.
3. Call the original, unless the answer was to skip the call.

`record.call(function)` runs our own code with the hooks off, so that it sees the real files.
`record.is_inside` is True meanwhile.

An audit hook (`sys.addaudithook`) would need no patch, but it cannot change a call. It would also
slow every `id()` of the process, because that raises an audit event.
"""

from __future__ import annotations

import builtins
import errno
import functools
import io
import os
import pathlib
import shutil
import tempfile
import time
import uuid
from collections.abc import Callable
from contextlib import ExitStack
from types import FrameType
from typing import Any, TypeVar

from unbroken.core.host.os import memory_file
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.patching.phase import ProcessPhase
from unbroken.worker.job_files.code_hooks import ImportHooks
from unbroken.worker.job_files.decide import Action, Operation
from unbroken.worker.job_files.locks import is_lock
from unbroken.worker.job_files.phase import STEPS
from unbroken.worker.job_files.process import JobFiles
from unbroken.worker.job_files.side_effects import exists
from unbroken.worker.job_files.view import View, hook_os
from unbroken.worker.job_files.writes import Writes
from unbroken.worker.record.callers import call_site, job_caller
from unbroken.worker.record.hook import Hook

T = TypeVar("T")

_OPENER_POSITION = 5
"""Where `opener` stands among the positional arguments of `open` that follow the mode."""


class FileHooks(ExitStack):
    """Installs the hooks that stay for the life of the process. Closing it removes them.

    The hooks of `os.stat` and of listings are in `View`, because only a restart needs them.
    """

    def __init__(self, files: JobFiles) -> None:
        super().__init__()
        self._files = files
        self._record = files.record
        self.view = self.enter_context(View(files))
        self.writes = Writes(files, self.view)

        self._hook_open()
        self.enter_context(ImportHooks(files, self.view))
        is_standby = files.phase is ProcessPhase.STANDBY
        if is_standby:
            self.enter_context(files.standby_guard).watch()
        # Only an attached job (`unbroken run --attach`) has its outputs recorded, because its
        # script knows nothing of restarts. Any job's hot standby may have to wait before a change.
        if files.record.has_outputs or is_standby:
            self._hook_changes()
        if files.record.has_outputs:
            self._hook_output_names()

    def _hook_open(self) -> None:
        open_file = Hook(io.open, self._open)
        open_code = Hook(io.open_code, self._open_code)
        self.enter_context(Patch(declared.FILE_OPENS, builtins, open=open_file))
        self.enter_context(Patch(declared.FILE_OPENS, io, open=open_file, open_code=open_code))
        if accessor := getattr(pathlib, "_NormalAccessor", None):  # Python 3.10
            self.enter_context(Patch(declared.FILE_OPENS, accessor, open=open_file))

    def _hook_changes(self) -> None:
        hook_os(
            self,
            declared.FILE_CHANGES,
            open=self._open_descriptor,
            mkdir=self._mkdir,
            rename=self._rename,
            replace=self._rename,
            symlink=self._link,
            link=self._link,
            remove=self._remove,
            unlink=self._remove,
            rmdir=self._remove,
        )
        rmtree = Hook(shutil.rmtree, self._remove)
        self.enter_context(Patch(declared.FILE_CHANGES, shutil, rmtree=rmtree))

    def _hook_output_names(self) -> None:
        strftime = Hook(time.strftime, self._strftime)
        self.enter_context(Patch(declared.OUTPUT_NAMES, time, strftime=strftime))
        names = {"uuid1", "uuid4", "uuid7"} & vars(uuid).keys()  # the last is from Python 3.14
        uuids = {name: Hook(getattr(uuid, name), self._uuid) for name in names}
        self.enter_context(Patch(declared.OUTPUT_NAMES, uuid, **uuids))
        temporary = {
            "mkdtemp": Hook(tempfile.mkdtemp, self._mkdtemp),
            "_mkstemp_inner": Hook(vars(tempfile)["_mkstemp_inner"], self._mkstemp),
        }
        self.enter_context(Patch(declared.OUTPUT_NAMES, tempfile, **temporary))

    # Opening

    def _open(
        self, original: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **kwargs: Any
    ) -> Any:
        """Replaces `open`. A descriptor, a name in bytes and a custom opener are not recorded."""
        has_opener = len(args) > _OPENER_POSITION or kwargs.get("opener") is not None
        if has_opener or not isinstance(file, str | os.PathLike) or self._record.is_inside:
            if "r" in mode and isinstance(file, bytes):
                self.view.resolve(file, Operation.READ)  # raises if the file is hidden
            return original(file, mode, *args, **kwargs)
        if "r" not in mode:
            open_file = functools.partial(original, file, mode, *args, **kwargs)
            recorded = functools.partial(self.writes.open, open_file, file, mode)
            return self._create(file, open_file, recorded) if "x" in mode else recorded()

        is_updating = "+" in mode
        if is_updating:
            self._before_update(file)
        file = self.view.resolve_for_open(file)
        if "/site-packages/" in os.fsdecode(file):  # transformers reads thousands of its own files
            return original(file, mode, *args, **kwargs)
        self._files.note_read(file, self.view.path_of)
        content = None if is_updating else self._files.recorded_input(file, self.view.path_of)
        if content is not None:  # a settings file that has been edited since the first start
            kwargs["opener"] = lambda *_: _descriptor_with(content)
        return original(file, mode, *args, **kwargs)

    def _open_code(self, original: Callable[..., Any], path: str) -> Any:
        """Replaces `io.open_code`, with which `runpy` reads the main script."""
        content = None
        if self._files.may_be_input(absolute := self.view.path_of(path)):
            content = self._record.call(self._record.inputs.read_code, absolute)
        return original(path) if content is None else io.BytesIO(content)

    def _open_descriptor(
        self, original: Callable[..., int], path: Any, flags: int, *args: Any, **kwargs: Any
    ) -> int:
        """Replaces `os.open`. A path relative to `dir_fd` is not recorded."""

        def recorded() -> int:
            operation = Operation.OVERWRITE if flags & os.O_TRUNC else Operation.APPEND
            target = self.writes.prepare(path, operation)
            if not flags & (os.O_TRUNC | os.O_APPEND):
                self.view.announce_update(path)
            new_flags = flags & ~os.O_EXCL if target and target.is_reused else flags
            return original(target.name if target else path, new_flags, *args, **kwargs)

        dir_fd = kwargs.get("dir_fd")
        if flags & os.O_CREAT and dir_fd is None:
            if not flags & os.O_EXCL:
                return recorded()
            plain = functools.partial(original, path, flags, *args, **kwargs)
            return self._create(path, plain, recorded, is_listed=True)
        if flags & (os.O_WRONLY | os.O_RDWR):
            self._before_update(path, dir_fd)
        elif dir_fd is None and self._files.outputs.hidden:
            self.view.resolve(path, Operation.READ)  # raises if the file is hidden
        return original(path, flags, *args, **kwargs)

    def _before_update(self, file: Any, dir_fd: int | None = None) -> None:
        """Call before an existing file is opened for writing in place, as by `np.memmap`."""
        self.view.hold_standby(file, dir_fd)
        self.view.announce_update(file, dir_fd)

    # Folders and links

    def _mkdir(self, original: Callable[..., None], path: Any, *args: Any, **kwargs: Any) -> None:
        """Replaces `os.mkdir`. It succeeds for a folder that only an earlier start has made."""
        plain = functools.partial(original, path, *args, **kwargs)

        def recorded() -> None:
            if not self._record.call(self.writes.reuse_folder, path):
                self.view.hold_standby(path, if_exists=False)
                self._record.call(self.writes.before_new_folder, path)
                plain()
                self._record.call(self.writes.record_new_folder, path)

        if (dir_fd := kwargs.get("dir_fd")) is None:
            self._create(path, plain, recorded)
        else:
            self.view.hold_standby(path, dir_fd, if_exists=False)
            plain()

    def _link(
        self, original: Callable[..., None], src: Any, dst: Any, *args: Any, **kwargs: Any
    ) -> None:
        """Replaces `os.symlink` and `os.link`. They succeed if an earlier start has made `dst`."""
        plain = functools.partial(original, src, dst, *args, **kwargs)

        def recorded() -> None:
            target = self.writes.prepare(dst, Operation.LINK)
            action = Action.PASS if target is None else target.action
            # REUSE makes an earlier start's link anew. A repeated set-up gets SKIP instead,
            # because the training may have pointed a link such as `latest` elsewhere since.
            if action is Action.REUSE:
                self._record.call(os.unlink, dst)
            if action is not Action.SKIP:
                plain()

        if kwargs.get("dir_fd") is None and kwargs.get("dst_dir_fd") is None:
            self._create(dst, plain, recorded)
        else:
            plain()

    # Locks

    def _create(
        self,
        file: Any,
        plain: Callable[[], T],
        recorded: Callable[[], T],
        *,
        is_listed: bool = False,
    ) -> T:
        """Make a call that fails if its path exists. That is how a program takes a lock.

        `is_lock` has three answers:

            True   The name or the calling library shows a lock. A lock is no output. It is never
                   hidden or taken over, because its holder may be alive.
            False  The path is treated as an output, but may be a lock by another name. `locks.py`
                   takes it for one if a set-up keeps trying to create it.
            None   The call cannot take a lock, as with `os.makedirs(path, exist_ok=True)`.

        Args:
            file: The path.
            plain: Makes the call as it is.
            recorded: Makes the call for an output.
            is_listed: In a set-up, add the path to this process's list of held locks even if
                `is_lock` is False, so that a restart which polls it can remove it. Only `os.open`
                needs that, because it takes over only a hidden path. For `open`, `os.mkdir` and
                links, a restart also takes over a visible path that the same code has created.
        """
        record, locks = self._record, self._files.locks
        path = self.view.path_of(file) if record.has_outputs and not record.is_inside else ""
        is_sure = is_lock(path) if path else None
        if is_sure is None:
            return recorded()
        is_set_up = self._files.phase not in STEPS
        if is_sure:
            self.view.hold_standby(file)
            if exists(path):
                record.call(locks.remove_stale, path)
        try:
            result = plain() if is_sure else recorded()
        except FileExistsError:
            if is_set_up:
                record.call(locks.found_taken, path, is_sure=is_sure)
            raise
        if is_sure or (is_listed and is_set_up):
            record.call(locks.taken, path, is_sure=is_sure)
        return result

    # Removing and renaming

    def _remove(self, original: Callable[..., None], path: Any, *args: Any, **kwargs: Any) -> None:
        """Replaces `os.remove`, `os.unlink`, `os.rmdir` and `shutil.rmtree`."""
        dir_fd, locks = kwargs.get("dir_fd"), self._files.locks
        if locks.holds_any and locks.holds(lock := self.view.path_of(path, dir_fd)):
            original(path, *args, **kwargs)
            self._record.call(locks.released, lock)
            return
        action = self.writes.decide_removal(path, Operation.REMOVE, dir_fd)
        if action is Action.HIDE:
            return
        self.view.hold_standby(path, dir_fd, if_exists=True)
        if action is Action.SKIP:
            return
        # With `dir_fd`, the caller is `shutil.rmtree`, whose whole folder has been recorded.
        if Action.KEEP_VERSION in action and dir_fd is None:
            self._record.call(self.writes.before_removal, path, action)
        original(path, *args, **kwargs)

    def _rename(self, original: Callable[..., None], src: Any, dst: Any, **kwargs: Any) -> None:
        """Replaces `os.rename` and `os.replace`: a removal of `src`, and an overwrite of `dst`."""
        record, view = self._record, self.view
        if kwargs or record.is_inside:  # the only keywords are descriptors of folders
            original(src, dst, **kwargs)
            return
        action = self.writes.decide_removal(src, Operation.RENAME)
        # A repeated set-up renames `out` to `out.old`, but `out` now holds the training's results.
        # So `out` only appears absent, and the `out.old` of the first start is no longer hidden.
        if action is Action.HIDE:
            self._files.outputs.show(view.path_of(dst))
        if action in (Action.HIDE, Action.SKIP):
            return
        view.hold_standby(src, if_exists=True)  # also for a hidden path, which the job uses
        if os.path.lexists(src):
            view.hold_standby(dst)
            if Action.KEEP_VERSION in action:
                record.call(self.writes.before_removal, src, action, new_name=dst)
            self.writes.prepare(dst, Operation.OVERWRITE, in_place=False)
            self._files.own_saves.renamed(view.path_of(src), view.path_of(dst))
        try:
            original(src, dst)
        except OSError as error:
            is_taken = error.errno in (errno.ENOTEMPTY, errno.EEXIST)
            if not is_taken or not record.call(self._merge_folder, src, dst):
                raise

    def _merge_folder(self, src: Any, dst: Any) -> bool:
        """Rename a folder to a name that the first attempt of this call has filled.

        An example is `tmp-checkpoint-90` to `checkpoint-90`. Returns False if `dst` is not ours.
        """
        if not self._files.was_created_here(self.view.path_of(dst)):
            return False
        shutil.copytree(src, dst, symlinks=True, copy_function=os.replace, dirs_exist_ok=True)
        shutil.rmtree(src)
        self.writes.record_new_folder(dst)
        return True

    # Names of output folders, such as `out/2026-01-04_17-30`. A restart's set-up gets the value
    # of the first start, if that has become part of a name.

    def _uuid(self, original: Callable[..., uuid.UUID], *args: Any, **kwargs: Any) -> uuid.UUID:
        value = original(*args, **kwargs)
        first = self._record.first_name_part("uuid", value.hex)
        return uuid.UUID(first) if first else value

    def _strftime(self, original: Callable[..., str], pattern: str, *moment: Any) -> str:
        text = original(pattern, *moment)
        return self._record.first_name_part(pattern, text) or text

    def _mkdtemp(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        new = original(*args, **kwargs)
        if (first := self._first_temporary(new)) == new:
            return new
        self._record.call(os.rmdir, new)
        self._record.call(os.makedirs, first, 0o700, exist_ok=True)
        return first

    def _mkstemp(self, original: Callable[..., Any], *args: Any) -> tuple[int, Any]:
        """Replaces the function behind `mkstemp` and `NamedTemporaryFile`."""
        descriptor, new = original(*args)
        first, flags = self._first_temporary(new), args[3]
        reopened = first != new and self._record.call(self.writes.temporary_file, first, flags)
        if not reopened:
            if self._temporary_caller(new) is not None:
                self._record.call(self._files.note_temporary, os.path.abspath(new))
            return descriptor, new
        os.close(descriptor)
        self._record.call(os.unlink, new)
        return reopened, first

    def _temporary_caller(self, new: Any) -> FrameType | None:
        is_recorded = type(new) is str and os.getpid() == self._record.pid
        return job_caller(("tempfile.",)) if is_recorded else None

    def _first_temporary(self, new: Any) -> Any:
        if (caller := self._temporary_caller(new)) is None:
            return new
        path = os.path.abspath(new)
        first = self._record.call(self._files.temporary.made, path, call_site(caller))
        return new if first in (None, path) else first


def _descriptor_with(content: bytes) -> int:
    """Return the descriptor of a file in memory that has this content."""
    descriptor = memory_file("unbroken-recorded", len(content), fill=False)
    os.pwrite(descriptor, content, 0)
    return descriptor
