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
import sysconfig
import time
import tokenize
import uuid
from collections.abc import Callable
from contextlib import ExitStack
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from typing import Any

from unbroken.core.os import memory_file
from unbroken.core.patches import Patch
from unbroken.worker.modules import is_installed
from unbroken.worker.record.callers import job_caller
from unbroken.worker.record.hook import Hook
from unbroken.worker.record.launch_record import LaunchRecord
from unbroken.worker.record.view import View, absent, hook_os
from unbroken.worker.record.writes import Writes

_NOT_INPUTS = ("/site-packages/", "/dist-packages/", "/.cache/", "/torchinductor_")
_SYSTEM = ("/etc/", "/usr/share/", "/usr/lib/", os.path.join(sysconfig.get_path("stdlib"), ""))
_OPENER_POSITION = 5


class FileHooks(ExitStack):
    """The hooks that stay for the life of the process.

    `View` has those that only a restart needs.
    """

    def __init__(self, record: LaunchRecord) -> None:
        super().__init__()
        self._record = record
        self.view = self.enter_context(View(record))
        self.writes = Writes(record, self.view)

        opening = Hook(io.open, self._open)
        self.enter_context(Patch(builtins, open=opening))
        self.enter_context(Patch(io, open=opening, open_code=Hook(io.open_code, self._open_code)))
        self._hook_imports()
        if record.process.is_standby:
            self.enter_context(record.effects).watch()
        if record.has_outputs or record.process.is_standby:
            hook_os(
                self,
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
            self.enter_context(Patch(shutil, rmtree=Hook(shutil.rmtree, self._remove)))
        if record.has_outputs:
            self.enter_context(Patch(time, strftime=Hook(time.strftime, self._strftime)))
            self.enter_context(Patch(uuid, uuid4=Hook(uuid.uuid4, self._uuid4)))
        if accessor := getattr(pathlib, "_NormalAccessor", None):  # Python 3.10
            self.enter_context(Patch(accessor, open=opening))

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

        self.enter_context(Patch(SourceFileLoader, path_stats=stats_unless_edited))
        if self._record.inputs.is_restart:
            self.enter_context(Patch(SourceFileLoader, get_data=recorded_data))
            # Triton and TorchScript compile the text that `inspect` reads.
            self.enter_context(Patch(tokenize, _builtin_open=builtins.open))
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
        if not path or path.startswith(_SYSTEM) or any(part in path for part in _NOT_INPUTS):
            return False
        return not self._record.outputs.is_own(path)

    # Files

    def _open(
        self, original: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **kwargs: Any
    ) -> Any:
        record = self._record
        has_opener = len(args) > _OPENER_POSITION or kwargs.get("opener") is not None
        if has_opener or not isinstance(file, str | os.PathLike) or record.is_inside:
            return original(file, mode, *args, **kwargs)
        if "r" not in mode:
            return self.writes.open(
                functools.partial(original, file, mode, *args, **kwargs), file, mode
            )
        if "+" in mode:
            self.view.before_change(file)
        if record.effects.postponed:
            record.effects.before_read(self.view.path_of(file))
        file = self.view.find(file, for_reading=True)
        if "/site-packages/" in os.fsdecode(file):  # transformers reads thousands of its own files
            return original(file, mode, *args, **kwargs)
        is_repeating = record.is_replaying or record.logs.tallies.expected
        if is_repeating and record.logs.is_known(path := self.view.path_of(file)):
            record.logs.read_again(path)
        if (
            record.is_set_up() and record.inputs.has_room_for(os.fsdecode(file))
        ) or os.path.basename(file) in record.inputs.names:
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
        return record.inputs.read_file(path, record.phase)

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
        return original(path, flags, *args, **kwargs)

    def _mkdir(self, original: Callable[..., None], path: Any, *args: Any, **kwargs: Any) -> None:
        if kwargs.get("dir_fd") is None and self._record.call(self.writes.reuse_folder, path):
            return
        self.view.before_change(path, kwargs.get("dir_fd"), if_exists=False)
        original(path, *args, **kwargs)
        if kwargs.get("dir_fd") is None:
            self._record.call(self.writes.made_folder, path)

    def _remove(self, original: Callable[..., None], path: Any, *args: Any, **kwargs: Any) -> None:
        dir_fd = kwargs.get("dir_fd")
        if self.view.pretends_to_remove(path, dir_fd):
            return
        self.view.before_change(path, dir_fd, if_exists=True)
        if dir_fd is not None or not self._record.call(self._is_removed_already, path):
            original(path, *args, **kwargs)

    def _is_removed_already(self, file: Any) -> bool:
        """Record a coming removal. Returns True if its first attempt has left nothing to do."""
        record = self._record
        path = self.view.path_of(file)
        if not path or os.getpid() != record.pid or job_caller() is None:
            return False
        exists = os.path.lexists(path)
        is_repeated = not exists and record.repeats.was_removed(path, record.moment)
        if exists or is_repeated:
            record.repeats.removed(path, record.moment)
        return is_repeated

    def _rename(self, original: Callable[..., None], src: Any, dst: Any, **kwargs: Any) -> None:
        record = self._record
        if kwargs or record.is_inside:
            original(src, dst, **kwargs)
            return
        if os.path.lexists(src):
            if self.view.pretends_to_remove(src):
                record.outputs.show(self.view.path_of(dst))
                return
            self.view.before_change(src)
            self.writes.prepare(dst, replaces=True, in_place=False)
        if record.call(self._is_removed_already, src):
            return
        try:
            original(src, dst)
        except OSError as error:
            is_taken = error.errno in (errno.ENOTEMPTY, errno.EEXIST)
            if not is_taken or not record.call(self._merge_folder, src, dst):
                raise

    def _merge_folder(self, src: Any, dst: Any) -> bool:
        """Rename a folder to a name that the first attempt of this call has filled."""
        if not self._record.repeats.was_created(self.view.path_of(dst), self._record.moment):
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
            if self._record.is_replaying:  # training may have pointed it elsewhere since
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
