"""Decide what repeated code sees when it reads, stats or lists a path.

A script may refuse to start if `out/checkpoint-500` exists. Its first start passed that check, and
so must a restart. The outputs that `outputs.py` has marked as *hidden* therefore appear absent to
`open`, `os.stat` and listings, although they stay on the disk.

`View` also redirects a read to a kept version of a file, and a path with a new time in its name to
the first start's path. Its hooks are installed only while any of this is needed, so a first start
has none of them.

The terms in this module:

    set-up        the script's code before a training loop, which each restart runs again
    launch        one `unbroken run` command, given by a person
    start         one execution of the script from its first line. A launch may have many.
    record        the launch record, which lists what each start has read and written
    output        a path that the job has written
    from later    written by an earlier start after the code that runs now, as a checkpoint is
    lost steps    the steps after the snapshot from which a restart resumes
    kept version  the launcher's copy of a file as this code first read it, such as the `best.pt`
                  of a finished training, or an input that the job has overwritten since

`record.call(function)` runs our own code with the hooks off, and `record.is_inside` is True
meanwhile. `job_caller()` is None if a call comes from unbroken, or from a library that looks after
its own files, such as `wandb`. Nothing is hidden from those.
"""

from __future__ import annotations

import errno
import os
import pathlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from typing import Any

from unbroken.core.errors import Refused, UnbrokenError
from unbroken.core.log import logger
from unbroken.core.options.permissions import (
    Permission,
    allowing,
)
from unbroken.patching import table as declared
from unbroken.patching.patch import Declaration, Patch
from unbroken.patching.phase import ProcessPhase
from unbroken.worker.attached_link import Clearing
from unbroken.worker.exits import uncatchable
from unbroken.worker.job_files.classify import Kind, is_of_kind, is_recordable
from unbroken.worker.job_files.decide import Action, Fact, Operation, action_for
from unbroken.worker.job_files.process import JobFiles
from unbroken.worker.job_files.side_effects import exists
from unbroken.worker.job_files.undo import status_from
from unbroken.worker.job_files.unseen import hook_unseen_changes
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


def not_found(path: Any) -> FileNotFoundError:
    """Return the error that the operating system gives for a missing path."""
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
    """What the job sees of the file system. Closing it removes its hooks.

    Attributes:
        aliases: For each output with the current time in its name, the path that the first start
            has used instead. `Writes` adds them.
    """

    def __init__(self, files: JobFiles) -> None:
        super().__init__()
        self._files = files
        self._record = files.record
        self._is_hooked = False
        self._has_announced = False
        self.aliases: dict[str, str] = {}
        files.on_view_change = self._update_hooks
        self._update_hooks()

    def _update_hooks(self) -> None:
        """Install or remove the hooks of `os.stat` and of listings, as they are needed now."""
        is_needed = bool(self.aliases) or self._files.needs_view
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
                utime=self._utime,
            )
            if self._record.has_outputs:
                hook_unseen_changes(self, self._files)
        elif not is_needed:
            self.close()
        self._is_hooked = is_needed

    def path_of(self, file: Any, dir_fd: int | None = None) -> str:
        """Return the absolute path under which a file is recorded, or "" if it cannot be."""
        try:
            folder = "" if dir_fd is None else os.readlink(f"/proc/self/fd/{dir_fd}")
            path = os.path.abspath(os.path.join(folder, os.fsdecode(file)))
        except Exception:  # noqa: BLE001
            # `__fspath__` may raise anything. The job's own call then reports it.
            return ""
        if not is_recordable(path):
            return ""
        for alias, first in self.aliases.items():
            if path == alias or path.startswith(alias + os.sep):
                return first + path[len(alias) :]
        return path

    def resolve(self, file: Any, operation: Operation) -> Any:
        """Return what to pass to the operating system for a READ or a STAT of the job's.

        That is `file`, unless the job must get a kept version or the first start's name.

        Raises:
            FileNotFoundError: The path is hidden.
            Refused: A repeated step reads a file whose old content is gone.
        """
        record, files = self._record, self._files
        if not self._is_hooked or record.is_inside:
            return file
        path = self.path_of(file)
        self.before_use(path)
        is_cache = files.outputs.is_cache(path)  # a dataset has written it in an earlier start
        facts = {
            Fact.CONTENT_LOST: path in files.undo.unavailable and job_caller() is not None,
            Fact.IN_USE: is_cache and files.is_from_later(path),
        }
        action = self._action(operation, facts) if any(facts.values()) else Action.PASS
        if action is Action.STOP:
            self._refuse_to_read(path)
        elif action is Action.WAIT:
            wait_for_promotion(f"before it reads {path}, which the job still writes")
        if is_cache and not exists(path):  # the set-up has cleared the folder of a dataset's cache
            files.put_back_early(path)

        if not (files.outputs.hidden or self.aliases or files.versions):
            return file
        if files.versions and (version := record.call(files.kept_version, path)):
            return version
        # A hidden file that only the set-up has written can still be opened, although `os.stat`
        # does not find it. A cache that stays visible may need a file such as `config.json`, which
        # is hidden because its name looks like the run's settings.
        is_read_file = operation is Operation.READ and not files.outputs.is_folder(path)
        may_be_cache = is_read_file and not files.is_from_later(path)
        is_hidden = not may_be_cache and record.call(self._is_hidden, path)
        if is_hidden and self._action(operation, {Fact.HIDDEN: True}) is Action.APPEAR_ABSENT:
            record.call(self._warn_of_hidden_checkpoint, path)
            files.unseen.add(path)
            raise not_found(file)
        return path if path in self.aliases.values() else file

    def resolve_for_open(self, file: Any) -> Any:
        """Like `resolve`. A standby also waits before it reads a write that it has postponed."""
        guard = self._files.standby_guard
        if guard.postponed:
            guard.before_read(self.path_of(file))
        return self.resolve(file, Operation.READ)

    def before_use(self, file: Any, *, is_listed: bool = False) -> None:
        """End a preparation's second attempt if it is about to use what the first has left."""
        attempt = self._files.killed_attempt
        if attempt.is_guarded:
            self._record.call(attempt.before_use, self.path_of(file), is_listed=is_listed)

    def _action(self, operation: Operation, facts: dict[Fact, bool]) -> Action:
        return action_for(self._files.phase, operation, facts)

    def _refuse_to_read(self, path: str) -> None:
        if Permission.LOST not in self._record.process.allowed:
            with uncatchable():
                raise Refused(UNAVAILABLE.format(path=path, allowing=allowing(Permission.LOST)))

    def _warn_of_hidden_checkpoint(self, path: str) -> None:
        """Say once why a later launch does not find a checkpoint.

        The script may only be looking for its newest checkpoint, or a person may want to go back to
        an older one. The calls are the same, so rank 0 only warns.
        """
        record = self._record
        if self._has_announced or record.storage.rank or not record.history.is_new_launch:
            return
        variables = (os.path.abspath(os.fsdecode(value)) for value in os.environb.values())
        may_be_checkpoint = is_of_kind(path, Kind.CHECKPOINT) or path in variables
        if may_be_checkpoint and self._files.is_from_later(path):
            self._has_announced = True
            logger.info(HIDDEN.format(path=path))

    def hold_standby(
        self, file: Any, dir_fd: int | None = None, *, if_exists: bool | None = None
    ) -> None:
        """In a hot standby, wait for the promotion before a change that the job would notice.

        Args:
            file: The path that is about to change.
            dir_fd: The folder that the path is relative to.
            if_exists: True waits only if the path exists, as for a removal. False waits only if it
                does not, as for `os.mkdir`. None waits in both cases.
        """
        guard = self._files.standby_guard
        if self._record.is_inside:
            return
        # After the promotion, `before_change` makes the writes that the standby has postponed.
        if self._files.phase is ProcessPhase.STANDBY or guard.postponed:
            path = self.path_of(file, dir_fd)
            if if_exists is None or exists(path) == if_exists:
                guard.before_change(path)

    def announce_update(self, file: Any, dir_fd: int | None = None) -> None:
        """Let the launcher copy a file that repeated code is about to change in place."""
        if self._files.is_replaying and (path := self.path_of(file, dir_fd)):
            self._record.call(self._files.announce_update, path)

    def _is_hidden(self, path: str) -> bool:
        """Return True if the job's own call must not find this path."""
        if not self._files.may_hide(path) or job_caller() is None:
            return False
        self._catch_up()
        return self._files.is_hidden(path)

    def _catch_up(self) -> None:
        """Stop hiding what other ranks have created again since this restart began.

        A rank may wait at a barrier for the folder that rank 0 makes.
        """
        record, files = self._record, self._files
        # A hot standby or a child of `multiprocessing` stores no entries. Standbys tell each other
        # their paths at each collective instead.
        if record.storage.is_paused:
            return
        if (
            record.process.has_delegated()
        ):  # a child has trained, and this process reads its results
            files.outputs.hidden = set()
            return
        files.outputs.hidden -= self._created_in_round()

    def _created_in_round(self) -> set[str]:
        """Return the outputs that any rank has recorded since the workers were last started.

        That period is a *round*. The private copy of the record has this node's ranks. The shared
        copy, in the run folder, has the other nodes' too.
        """
        record = self._record
        lines = record.storage.read_private()
        if record.process.has_other_nodes:
            with suppress(OSError, UnbrokenError):
                lines += record.storage.read_shared()
        of_round = [line.entry for line in lines if line.round == record.storage.round]
        return {entry.path for entry in of_round if isinstance(entry, Output)}

    def hide_instead_of_removing(self, path: str) -> None:
        """Let a path with results appear removed.

        The launcher takes out what the set-up has added meanwhile, as the removal would have done.
        """
        self._files.outputs.hide_tree(path)
        if os.path.isdir(path) and self._files.phase is not ProcessPhase.STANDBY:
            self._record.process.ask(Clearing(os.path.realpath(path)))

    def _stat(self, original: Callable[..., Any], path: Any, *args: Any, **kwargs: Any) -> Any:
        """Replaces `os.stat` and `os.lstat`, which fail for a hidden path."""
        if kwargs.get("dir_fd") is not None:
            return original(path, *args, **kwargs)
        unavailable = self._files.undo.unavailable
        if unavailable and not self._record.is_inside:
            absolute = self.path_of(path)
            facts = {Fact.CONTENT_LOST: absolute in unavailable}
            if self._action(Operation.STAT, facts) is Action.SHOW_OLD_STATUS:
                return status_from(unavailable[absolute])
        try:
            return original(self.resolve(path, Operation.STAT), *args, **kwargs)
        except FileNotFoundError:
            # A person has removed a settings file, which the restart reads from the record.
            copy = (
                self._record.call(self._record.inputs.copy_of_removed, self.path_of(path))
                if self._record.is_set_up()
                else None
            )
            if copy is None:
                raise
        return original(copy, *args, **kwargs)

    def _utime(self, original: Callable[..., Any], path: Any, *args: Any, **kwargs: Any) -> Any:
        """Replaces `os.utime`, which `Path.touch` calls. It fails for a hidden path.

        A hard link in the backup gets the new time too, and would then count as overwritten.
        """

        def update(found: Any, *args: Any, **kwargs: Any) -> Any:
            self.announce_update(found, kwargs.get("dir_fd"))
            return original(found, *args, **kwargs)

        return self._stat(update, path, *args, **kwargs)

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
        """Replaces `os.fwalk`, which lists descriptors.

        The other hooks leave a descriptor's listing whole, because `shutil.rmtree` needs all names.
        """
        for folder, folders, names, descriptor in original(*args, **kwargs):
            left_out = self._record.call(self._left_out, self.path_of(folder)) or ()
            for listed in (folders, names):
                listed[:] = [name for name in listed if os.fsdecode(name) not in left_out]
            yield folder, folders, names, descriptor

    def _begin_listing(self, file: Any) -> set[str]:
        """Return the names to leave out. Raises FileNotFoundError if the folder is hidden."""
        record = self._record
        folder = self.path_of("." if file is None else file)
        self.before_use(folder, is_listed=True)
        is_hidden = bool(self._files.outputs.hidden) and record.call(self._is_hidden, folder)
        if is_hidden and self._action(Operation.LIST, {Fact.HIDDEN: True}) is Action.APPEAR_ABSENT:
            raise not_found(folder if file is None else file)
        return record.call(self._left_out, folder) or set()

    def _left_out(self, folder: str) -> set[str]:
        """Return the names that a listing of this folder must not show."""
        record, files = self._record, self._files
        if not record.is_set_up():
            return set()
        # `listed_folders` are the folders that may hold a hidden path.
        if folder not in files.outputs.listed_folders or job_caller() is None:
            return set()
        self._catch_up()
        if not files.outputs.hidden:
            return set()
        with suppress(OSError):  # the job's own call reports it
            return {
                name
                for name in os.listdir(folder)
                if files.is_left_out_of_listing(os.path.join(folder, name))
            }
        return set()


class _Listing(Iterator[Any], ExitStack):
    """Like the result of `os.scandir`, an iterator that can be closed."""

    def __init__(self, entries: list[Any]) -> None:
        super().__init__()
        self._entries = iter(entries)

    def __next__(self) -> Any:
        return next(self._entries)
