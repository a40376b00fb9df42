"""Take back the writes that a failure has interrupted.

A set-up may build `tokens.txt` only if that file is absent. If it is killed after half of the rows,
the restart would take them for the whole. So a process lists each file from its opening to its
closing, with a copy of the previous version if there is one. The next start of that program on this
host puts the previous versions back, and moves the new files aside until it has made them again.

The node may be lost with that list. So a set-up's files are listed in the run folder too, for the
process that takes this rank on another host.

A cache may also be a folder, such as `tokens/` with one file for each shard. In a folder that the
first set-up has created, even a closed file therefore stays on the list. The folder counts as
complete once the set-up reads one of its files, goes on to write elsewhere, or opens its run.

The *set-up* is the script's code before a training, which each restart runs again.
A *start* is one execution of the script from its first line.
"""

from __future__ import annotations

import atexit
import contextlib
import fcntl
import glob
import os
import sys
from collections.abc import Callable, Iterable
from typing import IO, Any

from msgspec.structs import replace

from unbroken.core.host.os import hostname, is_alive
from unbroken.core.log import logger
from unbroken.core.readable.amounts import abbreviate
from unbroken.worker.job_files.classify import Kind, is_of_kind
from unbroken.worker.job_files.versions import (
    SMALL_BYTES,
    Displaced,
    VersionStore,
    below,
    remove,
    remove_if_empty,
    status_of,
)

MAX_FILES = 256
"""Once a set-up has listed so many new files, their whole folder counts as unfinished."""


class UnfinishedWrites:
    """The files that one process has begun to write, and has not finished.

    Args:
        folder: Has the lists of all processes of this program.
        launch: Names this launch. The previous versions from another launch may be outdated.
        call: Runs our own code with the hooks off.
        trains: Returns False in a preparation, whose unfinished files a training must not find.

    Attributes:
        in_new_folders: For each new folder that may be an unfinished cache, its listed paths.
    """

    def __init__(
        self,
        folder: str,
        launch: str,
        call: Callable[..., Any],
        trains: Callable[[], bool] = lambda: True,
    ) -> None:
        self._folder = folder
        self._trains = trains
        self._launch = launch
        self._call = call
        self._pid = os.getpid()
        self._store: VersionStore | None = None
        self._in_run_folder: VersionStore | None = None
        self._has_listed_there = False
        self._open: set[str] = set()
        self._interrupted: set[str] = set()
        self._temporary: set[str] = set()
        self.in_new_folders: dict[str, set[str]] = {}
        self._displaced: Displaced | None = None
        self._may_go_back = True

    def begin(self, path: str, new_folder: str = "", *, is_set_up: bool = True) -> bool:
        """List a file that is about to be created or emptied. Returns False if it is not listed.

        An existing file is listed only if it is small enough to copy.

        Args:
            path: The file.
            new_folder: The outermost folder above it that this set-up has created, if that may be a
                cache.
            is_set_up: False in a step, which must not wait for a copy in the run folder.
        """
        status = status_of(path)
        store = self._own_list()
        if not is_of_kind(path, Kind.DESCRIPTION):  # it may be the mark that a cache is complete
            self.end_folders(self.in_new_folders.keys() - {new_folder})
        if status is None and new_folder:
            listed = self.in_new_folders.setdefault(new_folder, set())
            # A final slash stands for a folder alone. Without one, all its files count too.
            names = {new_folder + os.sep, path if len(listed) < MAX_FILES else new_folder}
            self._note_absent(names)
            listed |= names
        elif status is None:
            self._note_absent({path})
        elif path not in store.files:
            if not 0 < status.st_size <= SMALL_BYTES or os.path.islink(path):
                return False
            for one in self._lists_to_add_to() if is_set_up else [store]:
                one.add_copy(one.describe(path, status))
        self._open.add(path)
        return True

    def note_temporary(self, path: str) -> None:
        """List a new file from `tempfile`, as in an atomic save. A restart removes it."""
        store = self._own_list()
        self._temporary.add(path)
        if len(self._temporary) > MAX_FILES:  # nearly all have been renamed
            store.drop(self._temporary)
            self._temporary = {path}
        store.note([replace(store.entry(path), is_absent=True, is_temporary=True)])

    def _own_list(self) -> VersionStore:
        if self._store is None:
            folder = f"{self._folder}/{self._launch}-{self._pid}"
            self._store = VersionStore(folder, is_lasting=True)
            atexit.register(self._call, self._at_exit)
        return self._store

    @property
    def _lists(self) -> list[VersionStore]:
        return [one for one in (self._store, self._in_run_folder) if one is not None]

    def _lists_to_add_to(self) -> list[VersionStore]:
        if self._in_run_folder is not None and not self._has_listed_there:
            self._has_listed_there = True
            with contextlib.suppress(OSError):  # the run may not exist yet
                os.makedirs(os.path.dirname(self._in_run_folder.folder), exist_ok=True)
        return self._lists

    def _note_absent(self, paths: set[str]) -> None:
        for listed in self._lists_to_add_to():
            listed.note_absent(paths)

    def end_on_close(self, path: str, file: IO[Any]) -> None:
        """Have `end` called when the file is closed.

        If an exception leaves the `with` block, the write was interrupted, and the file stays
        listed.
        """
        handled = sys.exc_info()[1]
        buffer = getattr(file, "buffer", file)
        attributes = vars(getattr(buffer, "raw", buffer))

        def closed() -> None:
            attributes.pop("flush", None)  # the real one raises for a closed file
            if sys.exc_info()[1] is handled:
                self._call(self.end, path)
            else:
                self._interrupted.add(path)

        # A raw file has nothing to flush, and its buffer never asks it to. Its `close` does.
        attributes["flush"] = closed

    def end(self, path: str) -> None:
        """Note that a file is complete. In a new folder, it stays listed until the folder is."""
        self._open.discard(path)
        self._interrupted.discard(path)
        if not any(path in listed for listed in self.in_new_folders.values()):
            self._drop({path} - self._temporary)
            return
        for listed in self._lists:
            if path in listed.files:
                listed.note([replace(listed.files[path], is_closed=True)])

    def end_folders(self, folders: Iterable[str]) -> None:
        """Note that new folders are complete, because the set-up uses them or has gone on."""
        for folder in list(folders):
            self._drop(self.in_new_folders.pop(folder, set()) - self._open)

    def end_all(self) -> None:
        """Empty the list. Call at a snapshot: a restart from there does not open these files again.

        `background.py` looks after a checkpoint that a thread is still writing then.
        """
        if self._store is not None and self._store.files:
            self._drop(set(self._store.files))
            self.in_new_folders = {}
            self._open = set()
        if self._has_listed_there:
            self._tidy_run_folder()

    def _tidy_run_folder(self) -> None:
        listed = self._in_run_folder
        if self._has_listed_there and listed is not None and not listed.files:
            self._has_listed_there = False
            if os.getpid() == self._pid:
                listed.remove()

    def _drop(self, paths: set[str]) -> None:
        if os.getpid() == self._pid:
            for listed in self._lists:
                listed.drop(paths)

    def _at_exit(self) -> None:
        """After an orderly exit, keep only the writes listed that an exception has interrupted."""
        if os.getpid() != self._pid or hasattr(sys, "last_value"):
            return
        self._may_go_back &= self._trains()
        self.put_back()
        if self._store is not None:
            self._drop(self._store.files.keys() - self._interrupted)
            if not self._store.files:
                self._store.remove()
        self._tidy_run_folder()

    def undo(self, store: str) -> None:
        """Take back the writes of this program's dead processes. Call at a start.

        The list of a live process is left alone, because that may be training meanwhile.

        Args:
            store: The folder for this rank's unfinished files, in the run folder.
        """
        if os.path.isdir(store):  # the last start has failed before it made them again
            self._displace(store)
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            stack.callback(remove_if_empty, self._folder)
            lock = os.open(self._folder, os.O_RDONLY)
            stack.callback(os.close, lock)
            fcntl.flock(lock, fcntl.LOCK_EX)  # the other ranks wait until the files are right
            for folder in glob.glob(f"{glob.escape(self._folder)}/*-*"):
                launch, _, pid = os.path.basename(folder).rpartition("-")
                if int(pid) == self._pid or not is_alive(int(pid)):
                    self._undo(VersionStore(folder), store, is_recent=launch == self._launch)
        for folder in glob.glob(f"{glob.escape(store)}@*@*"):
            _, host, process = folder.rsplit("@", 2)
            launch, _, pid = process.rpartition("-")
            if host != hostname() or int(pid) == self._pid or not is_alive(int(pid)):
                self._undo(VersionStore(folder), store, is_recent=launch == self._launch)
        own = f"{store}@{hostname()}@{self._launch}-{self._pid}"
        self._in_run_folder = VersionStore(own, is_lasting=True)

    def _undo(self, listed: VersionStore, store: str, *, is_recent: bool) -> None:
        """Take back the writes on one list. With `is_recent`, it is from this launch."""
        absent = [kept for kept in listed.files.values() if kept.is_absent]
        for kept in (kept for kept in absent if kept.is_temporary):
            remove(kept.path)
        new = {kept.path for kept in absent if not kept.is_closed}
        folders = []
        for root in [path.rstrip(os.sep) for path in new if path.endswith(os.sep)]:
            tree = list(below(root))
            inside = {path for path in tree if not os.path.isdir(path)}
            ours = inside if root in new else inside & listed.files.keys()
            # What native code or another job has added would be left without the rest.
            if all(is_of_kind(path, Kind.DESCRIPTION) for path in inside - ours):
                new |= ours
                folders += [root, *filter(os.path.isdir, tree)]
        old = [kept for kept in listed.files.values() if is_recent and kept.is_whole]
        old = [kept for kept in old if not kept.is_at(kept.path)]
        if torn := sorted(filter(os.path.isfile, {*new, *(kept.path for kept in old)})):
            displaced = self._displace(store)
            displaced.add(torn, set(torn))
            for kept in old:
                displaced.restore(kept)
            for folder in sorted(folders, reverse=True):
                remove_if_empty(folder)
            logger.info(
                f"The job was writing {abbreviate(torn, 1)} when it failed. The unfinished "
                f"version is in {displaced.folder}."
            )
        listed.remove()

    def set_aside(self, store: str, paths: list[str]) -> None:
        """Move more files to the store. After this, none goes back, even if it is not remade."""
        self._may_go_back = False
        if paths:
            self._displace(store).add(paths, paths)

    def _displace(self, store: str) -> Displaced:
        """Return the store for the unfinished files, and create it at the first call."""
        if self._displaced is None:
            os.makedirs(os.path.dirname(store), exist_ok=True)  # the run may not exist yet
            self._displaced = Displaced(store)
            atexit.register(self._call, self._at_exit)
        return self._displaced

    def put_back(self) -> None:
        """Put back the unfinished files that were not made again. Call after the repeated code."""
        if self._displaced is not None and os.getpid() == self._pid:
            self._displaced.put_back(may_go_back=self._may_go_back)
            self._displaced = None


def set_aside_half_made(kept: str) -> None:
    """Move away the new files that an earlier launch was writing, before a shell can find them.

    In `[ -e data.bin ] || python prepare.py`, no process would start that could call `undo`.

    Args:
        kept: The folder with the lists, in the run folder. No other host may be adding to them.
    """
    for folder in glob.glob(f"{glob.escape(kept)}/unfinished-*@*@*"):
        listed = VersionStore(folder)
        store, host, process = folder.rsplit("@", 2)
        is_dead = host != hostname() or not is_alive(int(process.rpartition("-")[2]))
        if is_dead and all(one.is_absent for one in listed.files.values()):
            writes = UnfinishedWrites("", "", lambda _: None)
            writes._undo(listed, store, is_recent=False)
