"""Make the hidden outputs appear absent to a restart's set-up, and keep it from deleting them.

A first start gets none of these hooks.
"""

from __future__ import annotations

import errno
import os
import pathlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from typing import Any

from unbroken.core.errors import Refused, UnbrokenError
from unbroken.core.interpreter import patch_table as declared
from unbroken.core.interpreter.patches import Declaration, Patch
from unbroken.core.launch.permissions import (
    Permission,
    allowing,
)
from unbroken.core.log import logger
from unbroken.worker.attached_link import Clearing, Continuing
from unbroken.worker.exits import uncatchable
from unbroken.worker.job_files.classify import Kind, is_of_kind, is_recordable
from unbroken.worker.job_files.process import JobFiles
from unbroken.worker.job_files.side_effects import exists
from unbroken.worker.job_files.undo import status_from
from unbroken.worker.record.callers import job_caller
from unbroken.worker.record.entries import Output
from unbroken.worker.record.hook import Hook
from unbroken.worker.standby.parking import wait_for_promotion

HIDDEN = (
    "{path} is hidden from the set-up, because the run continues from its own newest step. To go "
    "back to an older one, set UNBROKEN_START_FROM"
)
UNAVAILABLE = (
    "a repeated step reads {path}, which the lost steps have overwritten or removed. Its old "
    "content was too large to keep, or is on another node. To let the step find the file as it is "
    "now, start the command again with {allowing}"
)


def absent(path: Any) -> FileNotFoundError:
    return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), os.fspath(path))


def hook_os(
    patches: ExitStack, declaration: Declaration, /, **handlers: Callable[..., Any]
) -> None:
    """Hook functions of `os`, and the copies that `pathlib` keeps in Python 3.10."""
    accessor = getattr(pathlib, "_NormalAccessor", None)
    for name, handler in handlers.items():
        original = getattr(os, name)
        hook: dict[str, Any] = {name: Hook(original, handler)}
        patches.enter_context(Patch(declaration, os, **hook))
        if getattr(accessor, name, None) is original:
            patches.enter_context(Patch(declaration, accessor, **hook))


class View(ExitStack):
    """What the job sees of the file system.

    Attributes:
        aliases: For each output that this start has named after another time, its first name.
        replaced: The files whose whole content is from this start's repeated code.
    """

    def __init__(self, files: JobFiles) -> None:
        super().__init__()
        self._files = files
        self._record = files.record
        self._is_hooked = False
        self._has_announced = False
        self.aliases: dict[str, str] = {}
        self.replaced: set[str] = set()
        files.on_view_change = self._update_hooks
        self._update_hooks()

    def _update_hooks(self) -> None:
        record, files = self._record, self._files
        replays_inputs = record.inputs.is_restart and not record.section
        is_needed = (
            bool(files.outputs.hidden or self.aliases or files.versions)
            or files.is_replaying
            or bool(files.undo.unavailable)
            or replays_inputs
            or record.process.is_standby
        )
        if is_needed and not self._is_hooked:
            hook_os(
                self,
                declared.FILE_VIEW,
                stat=self._stat,
                lstat=self._stat,
                access=self._access,
                listdir=self._listdir,
                scandir=self._scandir,
                fwalk=self._fwalk,
                utime=self._stat,
            )
        elif not is_needed:
            self.close()
        self._is_hooked = is_needed

    def path_of(self, file: Any, dir_fd: int | None = None) -> str:
        """Return the absolute path under which a file is recorded, or "" if it cannot be."""
        try:
            folder = "" if dir_fd is None else os.readlink(f"/proc/self/fd/{dir_fd}")
            path = os.path.abspath(os.path.join(folder, os.fsdecode(file)))
        except (OSError, TypeError):
            return ""
        if not is_recordable(path):
            return ""
        for alias, first in self.aliases.items():
            if path == alias or path.startswith(alias + os.sep):
                return first + path[len(alias) :]
        return path

    def find(self, file: Any, *, for_reading: bool = False) -> Any:
        """Return what to pass to the operating system.

        Raises FileNotFoundError for a hidden path.
        """
        record, files = self._record, self._files
        if not self._is_hooked or record.is_inside:
            return file
        path = self.path_of(file)
        if for_reading and path in files.undo.unavailable and job_caller() is not None:
            self._refuse_to_read(path)
        if files.outputs.is_cache(path) and files.outputs.is_from_later(path, record.section):
            wait_for_promotion(f"before it reads {path}, which the job still writes")
        if files.is_replaying and files.outputs.is_cache(path) and not exists(path):
            record.process.ask(Continuing(record.call(os.path.realpath, path) or path))
        if not (files.outputs.hidden or self.aliases or files.versions):
            return file
        if files.versions and (version := record.call(self._version_of, path)):
            return version
        # A cache that is visible may need a file beside it that looks like a description of the
        # run.
        is_read_file = for_reading and not files.outputs.is_folder(path)
        may_be_cache = is_read_file and not files.outputs.is_from_later(path, record.section)
        if not may_be_cache and record.call(self.is_hidden, path):
            record.call(self._announce, path)
            files.unseen.add(path)
            raise absent(file)
        return path if path in self.aliases.values() else file

    def _refuse_to_read(self, path: str) -> None:
        if Permission.LOST not in self._record.process.allowed:
            with uncatchable():
                raise Refused(UNAVAILABLE.format(path=path, allowing=allowing(Permission.LOST)))

    def _version_of(self, path: str) -> str:
        record, files = self._record, self._files
        version = files.versions.get(os.path.realpath(path), "") if job_caller() else ""
        if version and not record.section:
            files.unseen.add(path)
        return version

    def _announce(self, path: str) -> None:
        """A script that resumes by itself looks just like a person who wants to go back."""
        record, files = self._record, self._files
        if self._has_announced or record.storage.rank or not record.history.is_new_launch:
            return
        variables = (os.path.abspath(os.fsdecode(value)) for value in os.environb.values())
        may_be_checkpoint = is_of_kind(path, Kind.CHECKPOINT) or path in variables
        if may_be_checkpoint and files.outputs.is_from_later(path, record.section):
            self._has_announced = True
            logger.warning(HIDDEN.format(path=path))

    def before_change(
        self, file: Any, dir_fd: int | None = None, *, if_exists: bool | None = None
    ) -> None:
        """See `SideEffects`.

        With `if_exists`, the call changes nothing unless the path does, or does not, exist.
        """
        record, files = self._record, self._files
        if record.is_inside or not (record.process.is_standby or files.effects.postponed):
            return
        path = self.path_of(file, dir_fd)
        if if_exists is None or exists(path) == if_exists:
            files.effects.before_change(path)

    def is_hidden(self, path: str) -> bool:
        record, files = self._record, self._files
        files.outputs.looked_for(path, record.section)
        if (
            not files.outputs.is_hidden(path, record.section)
            or not record.is_set_up()
            or job_caller() is None
        ):
            return False
        self._catch_up()
        return files.outputs.is_hidden(path, record.section)

    def _catch_up(self) -> None:
        """Show what other ranks have created again in this round.

        A rank may wait at a barrier for the first one's folder.
        """
        record, files = self._record, self._files
        if record.storage.is_paused:
            return
        if record.process.has_delegated():
            files.outputs.hidden = set()
            return
        files.outputs.hidden -= self._created_in_round()

    def _created_in_round(self) -> set[str]:
        record = self._record
        lines = record.storage.read_private()
        if record.process.has_other_nodes:
            with suppress(OSError, UnbrokenError):
                lines += record.storage.read_shared()
        of_round = [line.entry for line in lines if line.round == record.storage.round]
        return {entry.path for entry in of_round if isinstance(entry, Output)}

    def holds_result(self, path: str) -> bool:
        """Return True if a path that the set-up clears holds results. At first, it held none."""
        record, files = self._record, self._files
        is_set_up = files.is_replaying and record.is_set_up()
        # A replaced one may be a temporary name that training has used too.
        is_replaced = path in self.replaced
        return is_set_up and not is_replaced and files.outputs.holds_later(path, record.section)

    def hide_instead(self, path: str) -> None:
        self._files.outputs.hide_tree(path)
        if os.path.isdir(path) and not self._record.process.is_standby:
            self._record.process.ask(Clearing(os.path.realpath(path)))

    def _stat(self, original: Callable[..., Any], path: Any, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("dir_fd") is not None:
            return original(path, *args, **kwargs)
        unavailable = self._files.undo.unavailable
        is_jobs = unavailable and not self._record.is_inside
        if is_jobs and (state := unavailable.get(self.path_of(path))):
            return status_from(state)
        try:
            return original(self.find(path), *args, **kwargs)
        except FileNotFoundError:
            copy = (
                self._record.call(self._record.inputs.copy_of_removed, self.path_of(path))
                if self._record.is_set_up()
                else None
            )
            if copy is None:
                raise
        return original(copy, *args, **kwargs)

    def _access(self, original: Callable[..., bool], path: Any, *args: Any, **kwargs: Any) -> bool:
        with suppress(FileNotFoundError):
            return bool(self._stat(original, path, *args, **kwargs))
        return False

    def _listdir(self, original: Callable[..., list[Any]], path: Any = None) -> list[Any]:
        left_out = self._begin_listing(path)
        return [name for name in original(path) if os.fsdecode(name) not in left_out]

    def _scandir(self, original: Callable[..., Any], path: Any = None) -> Any:
        left_out = self._begin_listing(path)
        if not left_out:
            return original(path)
        with original(path) as entries:
            return _Listing([entry for entry in entries if os.fsdecode(entry.name) not in left_out])

    def _fwalk(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Iterator[Any]:
        """It lists descriptors, whose listings stay whole because `shutil.rmtree` needs them."""
        for folder, folders, names, descriptor in original(*args, **kwargs):
            left_out = self._record.call(self._left_out, self.path_of(folder)) or ()
            for listed in (folders, names):
                listed[:] = [name for name in listed if os.fsdecode(name) not in left_out]
            yield folder, folders, names, descriptor

    def _begin_listing(self, file: Any) -> set[str]:
        """Return the names to leave out. Raises FileNotFoundError if the folder is hidden."""
        record = self._record
        folder = self.path_of("." if file is None else file)
        is_hidden = bool(self._files.outputs.hidden) and record.call(self.is_hidden, folder)
        if is_hidden:
            raise absent(folder if file is None else file)
        return record.call(self._left_out, folder) or set()

    def _left_out(self, folder: str) -> set[str]:
        record, files = self._record, self._files
        if not record.is_set_up():
            return set()
        if folder not in files.outputs.listed_folders or job_caller() is None:
            return set()
        self._catch_up()
        if not files.outputs.hidden:
            return set()
        with suppress(OSError):  # the job's own call reports it
            return {
                name
                for name in os.listdir(folder)
                if files.outputs.is_left_out_of_listing(os.path.join(folder, name), record.section)
            }
        return set()


class _Listing(Iterator[Any], ExitStack):
    """Like the result of `os.scandir`, an iterator that can be closed."""

    def __init__(self, entries: list[Any]) -> None:
        super().__init__()
        self._entries = iter(entries)

    def __next__(self) -> Any:
        return next(self._entries)
