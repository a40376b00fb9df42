"""Route a process's reads and writes of files through its launch record.

An audit hook would need no patch, but it cannot change a call, and it slows every `id()` of the
process.
"""

from __future__ import annotations

import builtins
import errno
import functools
import io
import os
import pathlib
import shutil
import sys
import time
import tokenize
import uuid
from collections.abc import Callable
from contextlib import ExitStack
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from typing import Any

from unbroken.core.host.os import memory_file
from unbroken.core.interpreter import patch_table as declared
from unbroken.core.interpreter.patches import Patch
from unbroken.worker.job_files.classify import Kind, is_of_kind, parents
from unbroken.worker.job_files.decide import Action
from unbroken.worker.job_files.process import JobFiles
from unbroken.worker.job_files.undo import MAX_READS
from unbroken.worker.job_files.view import View, absent, hook_os
from unbroken.worker.job_files.writes import Writes
from unbroken.worker.modules import is_installed
from unbroken.worker.record.callers import job_caller
from unbroken.worker.record.hook import Hook

_OPENER_POSITION = 5


class FileHooks(ExitStack):
    """The hooks that stay for the life of the process.

    `View` has those that only a restart needs.
    """

    def __init__(self, files: JobFiles) -> None:
        super().__init__()
        self._files = files
        self._record = record = files.record
        self.view = self.enter_context(View(files))
        self.writes = Writes(files, self.view)

        opening = Hook(io.open, self._open)
        self.enter_context(Patch(declared.FILE_OPENS, builtins, open=opening))
        self.enter_context(
            Patch(
                declared.FILE_OPENS, io, open=opening, open_code=Hook(io.open_code, self._open_code)
            )
        )
        self._hook_imports()
        if record.process.is_standby:
            self.enter_context(files.effects).watch()
        if record.has_outputs or record.process.is_standby:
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
            self.enter_context(
                Patch(declared.FILE_CHANGES, shutil, rmtree=Hook(shutil.rmtree, self._remove))
            )
        if record.has_outputs:
            self.enter_context(
                Patch(declared.OUTPUT_NAMES, time, strftime=Hook(time.strftime, self._strftime))
            )
            self.enter_context(
                Patch(declared.OUTPUT_NAMES, uuid, uuid4=Hook(uuid.uuid4, self._uuid4))
            )
        if accessor := getattr(pathlib, "_NormalAccessor", None):  # Python 3.10
            self.enter_context(Patch(declared.FILE_OPENS, accessor, open=opening))

    # Code

    def _hook_imports(self) -> None:
        path_stats = SourceFileLoader.path_stats
        get_data = SourceFileLoader.get_data
        replayed: dict[str, bytes] = {}

        def stats_unless_edited(loader: SourceFileLoader, path: str) -> Any:
            content = (
                self._record.call(self._read_module, loader.name, path)
                if "-packages/" not in path
                else None
            )
            if content is None:
                return path_stats(loader, path)
            replayed[path] = content
            raise absent(path)  # Python then neither reads nor writes cached bytecode

        def recorded_data(loader: SourceFileLoader, path: str) -> bytes:
            return replayed[path] if path in replayed else get_data(loader, path)

        self.enter_context(
            Patch(declared.RECORDED_CODE, SourceFileLoader, path_stats=stats_unless_edited)
        )
        if self._record.inputs.is_restart:
            self.enter_context(
                Patch(declared.RECORDED_CODE, SourceFileLoader, get_data=recorded_data)
            )
            # Triton and TorchScript compile the text that `inspect` reads.
            self.enter_context(Patch(declared.FILE_OPENS, tokenize, _builtin_open=builtins.open))
            sys.meta_path.append(self)
            self.callback(sys.meta_path.remove, self)

    def _read_module(self, name: str, file: str) -> bytes | None:
        spec = spec_from_file_location(name, file)
        path = self.view.path_of(file)
        if spec is None or is_installed(spec) or not self._may_be_input(path):
            return None
        return self._record.inputs.read_code(path, name)

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """As the last finder, find a module whose file has been removed, as by a checkout of
        another branch.
        """
        file = self._record.inputs.modules.get(name)
        if (
            file is None
            or self._record.process.takes_edits
            or self._record.call(os.path.exists, file)
        ):
            return None
        return spec_from_file_location(name, file)

    def _open_code(self, original: Callable[..., Any], path: str) -> Any:
        content = None
        if self._may_be_input(absolute := self.view.path_of(path)):
            content = self._record.call(self._record.inputs.read_code, absolute)
        return original(path) if content is None else io.BytesIO(content)

    def _may_be_input(self, path: str) -> bool:
        if not path or is_of_kind(path, Kind.SYSTEM, Kind.LIBRARY):
            return False
        return not self._files.outputs.is_own(path)

    # Files

    def _open(
        self, original: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **kwargs: Any
    ) -> Any:
        record, files = self._record, self._files
        has_opener = len(args) > _OPENER_POSITION or kwargs.get("opener") is not None
        if has_opener or not isinstance(file, str | os.PathLike) or record.is_inside:
            if "r" in mode and isinstance(file, bytes):
                self.view.find(file, for_reading=True)
            return original(file, mode, *args, **kwargs)
        if "r" not in mode:
            return self.writes.open(
                functools.partial(original, file, mode, *args, **kwargs), file, mode
            )
        if "+" in mode:
            self.view.before_change(file)
        if files.effects.postponed:
            files.effects.before_read(self.view.path_of(file))
        file = self.view.find(file, for_reading=True)
        if "/site-packages/" in os.fsdecode(file):  # transformers reads thousands of its own files
            return original(file, mode, *args, **kwargs)
        name = os.path.basename(file)
        if len(files.undo.reads) >= MAX_READS:
            files.undo.reads.clear()
        files.undo.reads.add(name)
        if files.unfinished.in_new_folders:
            record.call(files.unfinished.end_folders, parents(self.view.path_of(file)))
        is_repeating = files.is_replaying or files.logs.tallies.expected
        if is_repeating and files.logs.is_known(path := self.view.path_of(file)):
            record.call(files.logs.read_again, path)
        if (
            record.is_set_up() and record.inputs.has_room_for(os.fsdecode(file))
        ) or name in record.inputs.names:
            content = None if "+" in mode else record.call(self._read, file)
            if content is not None:
                kwargs["opener"] = lambda *_: _in_memory(content)
        return original(file, mode, *args, **kwargs)

    def _read(self, file: Any) -> bytes | None:
        record = self._record
        path = self.view.path_of(file)
        if not self._may_be_input(path):
            return None
        if path.endswith(".py") and record.inputs.is_held(path):
            return record.inputs.read_code(path)
        if os.getpid() != record.pid or job_caller() is None:
            return None
        return record.inputs.read_file(path, record.section)

    def _open_descriptor(
        self, original: Callable[..., int], path: Any, flags: int, *args: Any, **kwargs: Any
    ) -> int:
        if flags & os.O_CREAT and kwargs.get("dir_fd") is None:
            target = self.writes.prepare(path, replaces=bool(flags & os.O_TRUNC))
            if target is not None:
                path = target.name
                if target.was_hidden:
                    flags &= ~os.O_EXCL
        elif flags & (os.O_WRONLY | os.O_RDWR):
            self.view.before_change(path, kwargs.get("dir_fd"))
        elif kwargs.get("dir_fd") is None and self._files.outputs.hidden:
            self.view.find(path, for_reading=True)
        return original(path, flags, *args, **kwargs)

    def _mkdir(self, original: Callable[..., None], path: Any, *args: Any, **kwargs: Any) -> None:
        if kwargs.get("dir_fd") is None and self._record.call(self.writes.reuse_folder, path):
            return
        self.view.before_change(path, kwargs.get("dir_fd"), if_exists=False)
        if kwargs.get("dir_fd") is None:
            self._record.call(self.writes.before_new_folder, path)
        original(path, *args, **kwargs)
        if kwargs.get("dir_fd") is None:
            self._record.call(self.writes.made_folder, path)

    def _remove(self, original: Callable[..., None], path: Any, *args: Any, **kwargs: Any) -> None:
        dir_fd = kwargs.get("dir_fd")
        action = self.writes.decide_removal(path, dir_fd)
        if action is not Action.HIDE:
            self.view.before_change(path, dir_fd, if_exists=True)
        if action is Action.KEEP and dir_fd is None:  # otherwise its whole folder is being removed
            self._record.call(self.writes.before_removal, path)
        if action not in (Action.HIDE, Action.SKIP):
            original(path, *args, **kwargs)

    def _rename(self, original: Callable[..., None], src: Any, dst: Any, **kwargs: Any) -> None:
        record, files = self._record, self._files
        if kwargs or record.is_inside:
            original(src, dst, **kwargs)
            return
        action = self.writes.decide_removal(src, is_rename=True)
        if action is Action.HIDE:
            files.outputs.show(self.view.path_of(dst))
        if action in (Action.HIDE, Action.SKIP):
            return
        self.view.before_change(src, if_exists=True)  # also a hidden path, which the job uses
        if os.path.lexists(src):
            self.view.before_change(dst)
            if action is Action.KEEP:
                record.call(self.writes.before_removal, src, new_name=dst)
            self.writes.prepare(dst, replaces=True, in_place=False)
            files.own_saves.renamed(self.view.path_of(src), self.view.path_of(dst))
        try:
            original(src, dst)
        except OSError as error:
            is_taken = error.errno in (errno.ENOTEMPTY, errno.EEXIST)
            if not is_taken or not record.call(self._merge_folder, src, dst):
                raise

    def _merge_folder(self, src: Any, dst: Any) -> bool:
        """Rename a folder to a name that the first attempt of this call has filled."""
        if not self._files.repeats.was_created(self.view.path_of(dst), self._record.moment):
            return False
        shutil.copytree(src, dst, symlinks=True, copy_function=os.replace, dirs_exist_ok=True)
        shutil.rmtree(src)
        self.writes.made_folder(dst)
        return True

    def _link(
        self, original: Callable[..., None], src: Any, dst: Any, *args: Any, **kwargs: Any
    ) -> None:
        target = None
        if kwargs.get("dir_fd") is None and kwargs.get("dst_dir_fd") is None:
            target = self.writes.prepare(dst, replaces=False, is_exclusive=True)
        if target is not None and target.was_hidden:
            if self._files.is_replaying:  # training may have pointed it elsewhere since
                return
            self._record.call(os.unlink, dst)
        original(src, dst, *args, **kwargs)

    def _uuid4(self, original: Callable[[], uuid.UUID]) -> uuid.UUID:
        value = original()
        if not self._record.is_set_up():
            return value
        first = self._record.call(self._record.timestamps.formatted, "uuid", value.hex)
        return uuid.UUID(first or value.hex)

    def _strftime(self, original: Callable[..., str], pattern: str, *moment: Any) -> str:
        text = original(pattern, *moment)
        if self._record.is_set_up():
            return self._record.call(self._record.timestamps.formatted, pattern, text) or text
        return text


def _in_memory(content: bytes) -> int:
    descriptor = memory_file("unbroken-recorded", len(content), fill=False)
    os.pwrite(descriptor, content, 0)
    return descriptor
