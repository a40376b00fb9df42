"""Put the job's outputs as they were at the restored snapshot, for the steps that are repeated.

A job that is killed in step 95 may resume from step 90. Steps 91 to 95 are its *lost steps*. If
step 92 has created `out/step-92`, its `os.mkdir` would fail the second time.

So before a step changes a path for the first time after a snapshot, the launch record gets that
path's state, as a `Before` entry. A path that changes all the time would need an entry after every
snapshot. It is *carried* instead: each snapshot has its state. A restart then goes back, on the
disk and so also for native code:

    the lost steps have        the repeated steps find
    created a file             nothing. The file is kept aside until they write it again.
    renamed a file             the file under its old name
    read and changed a file    its old content, if it is small
    removed or overwritten it  its name, size and time. To read it stops the job.

A healthy job keeps no version of a removed file, so a dangling link *stands in* for it. What the
repeated steps leave alone, such as a checkpoint that was due by the clock, is put back after them.
Text logs are cut instead, by `logs.py`.

A *section* says which training an entry belongs to: 1 for the script's first, 3 for its second, and
so on. An *interval* is the time from one snapshot to the next.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import stat
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace
from xxhash import xxh3_64_hexdigest

from unbroken.core.log import logger
from unbroken.worker.job_files.classify import Kind, is_of_kind, parents
from unbroken.worker.job_files.decide import states_at_snapshot
from unbroken.worker.job_files.versions import STAND_IN, Displaced, below, status_of
from unbroken.worker.record.credentials import has_credentials, is_credential_file
from unbroken.worker.record.entries import Before, FileState, Output, Removed
from unbroken.worker.record.history import History
from unbroken.worker.record.storage import Storage

MAX_ENTRIES = 100_000
"""The limit for one rank in one start. After that, only `repeats.py` helps a repeated step."""

MAX_TREE = 1000
"""A larger folder is not followed through its removal or renaming."""

MAX_CONTENT_BYTES = 64 << 10
"""The old content of a larger file is not recorded."""
MAX_FLAG_BYTES = 64
"""A larger file is no flag: see `Undo._flags`."""
MAX_READS = 4096
"""The limit for `Undo.reads`, which a dataset would otherwise fill."""

MAX_CARRIED = 16
CARRIED_AFTER = 3
CARRIED_FOR = 100
"""A path that the job has created is carried once it has changed in `CARRIED_AFTER` intervals,
which need not follow each other. That ends when it has not changed for `CARRIED_FOR` intervals.
"""

ROUNDING_NS = 10_000_000


class Identity(NamedTuple):
    """Tells one version of a file from all others, under any name."""

    inode: int
    size: int
    mtime_ns: int


class SavedFiles(Struct, omit_defaults=True):
    """The job's files in a rank's snapshot. It is stored: see docs/format.md.

    Attributes:
        round, rank, num_entries: This start of the workers, this rank, and how many `Before`
            entries it had recorded. The later entries are newer than the snapshot.
        time_ns: When the snapshot was taken.
        states: The states of the carried paths. None is absent.
        contents: The contents of the small files among them that the job reads, by digest.
    """

    round: str = ""
    rank: int = 0
    num_entries: int = 0
    time_ns: int = 0
    states: dict[str, FileState | None] = {}
    contents: dict[str, bytes] = {}


class Undo:
    """Records one rank's changes during training, and takes back those of the lost steps.

    Args:
        is_created: Returns True for a path that the job itself has created.
        is_exempt: Returns True for a text log, and for a checkpoint that the set-up has named.

    Attributes:
        reads: The base names of the files that the job has read lately.
        unavailable: The paths whose content at the snapshot is gone, each with its state then.
        removed_folders: The outermost folders that `undo` has removed.
    """

    def __init__(
        self,
        storage: Storage,
        history: History,
        is_created: Callable[[str], bool],
        is_exempt: Callable[[str], bool],
    ) -> None:
        self._storage = storage
        self._history = history
        self._is_created = is_created
        self._is_exempt = is_exempt
        self.has_earlier = next(history.entries(Before), None) is not None
        self.reads: set[str] = set()
        self._was_read: set[str] = set()
        """The job's own paths that were in `reads` at a change. Unlike `reads`, it only grows."""
        self._num_entries = 0
        self._changed: set[str] = set()
        """The paths that have changed since the last snapshot."""
        self._num_changes: Counter[str] = Counter()
        """For each path, the number of intervals in which it has changed."""
        self._carried: dict[str, int] = {}
        """The carried paths, each with the number of intervals since its last change."""
        self._saved: set[str] = set()
        """The digests of the contents that the last snapshot holds."""
        self._rewritten: set[str] = set()
        """Like `_changed`, but without a path to which an older content was only renamed."""
        self.unavailable: dict[str, FileState] = {}
        self.removed_folders: set[str] = set()
        self._displaced: Displaced | None = None
        """The files that `undo` has moved aside. None unless steps are being repeated."""
        self._pending: dict[str, FileState | None] = {}
        """The undone paths that no repeated step has changed yet, with their wanted states."""
        self._last_lost_step = 0

    # Recording

    def before_change(self, path: str, section: int, step: int, *, new_name: str = "") -> None:
        """Record a path's state. Call before a step creates, overwrites, removes or renames it.

        For a folder, all that it holds is recorded too. `new_name` is the target of a rename.
        """
        tree = [path, *itertools.islice(below(path), MAX_TREE + 1)]
        if len(tree) > MAX_TREE or any(map(self._is_exempt, tree if new_name else ())):
            return
        entries = []
        for old in tree:
            new = new_name and new_name + old[len(path) :]
            was_rewritten, unavailable = old in self._rewritten, self.unavailable.get(old)
            for one in filter(None, (old, new)):
                entries += self._note(one, section, step)
            # A rename gives the new name what was true of the old one: that its content is still
            # the snapshot's, or that it is only a stand-in.
            if new and not was_rewritten:
                self._rewritten.discard(new)
            if new and unavailable is not None and self._displaced is not None:
                self.unavailable[new] = self._pending[new] = unavailable
                self._displaced.note_stand_in(new)
        if entries:
            self._storage.add(*entries)

    def created(self, path: str, section: int, step: int) -> None:
        """Record that a file from `tempfile` was absent, or its rename would be undone."""
        if self._num_entries < MAX_ENTRIES:
            self._changed.add(path)
            self._rewritten.add(path)
            self._storage.add(Before(path, section, step, self._num_entries, None))
            self._num_entries += 1

    def _note(self, path: str, section: int, step: int) -> list[Before]:
        """Return the entry for a path that is about to change, unless the record has its state.

        An entry is needed for the first change in an interval, unless the path is carried. It is
        also needed if a content that the job reads is about to be lost, and no snapshot holds it.
        """
        if self._displaced is not None:
            self._displaced.before_change(path)
            self._pending.pop(path, None)
        unavailable = self.unavailable.pop(path, None)
        is_new = path not in self._changed and path not in self._carried
        needs_content = path not in self._rewritten and self._is_read(path)
        self._changed.add(path)
        self._rewritten.add(path)
        if not (is_new or needs_content) or self._num_entries >= MAX_ENTRIES:
            return []
        state, content = (unavailable, None) if unavailable else _state_of(path, needs_content)
        if not is_new and (state is None or state.digest in ("", *self._saved)):
            return []
        if state is not None and content is not None:
            self._storage.add_content(state.digest, content)
        self._num_entries += 1
        return [Before(path, section, step, self._num_entries - 1, state)]

    def _is_read(self, path: str) -> bool:
        """Return True if a restart must restore this file's content, because the job reads it.

        A file that the job has not created may be another job's too, and never goes back.
        """
        if os.path.basename(path) in self.reads and self._is_created(path):
            self._was_read.add(path)
        return path in self._was_read and not is_credential_file(path)

    def saved(self, step: int, now_ns: Callable[[], int]) -> SavedFiles | None:
        """Return what a snapshot must hold, or None if no step has ever changed a file.

        Call at each snapshot. The first one after the lost steps also ends the undo.
        """
        if self._displaced is not None and step > self._last_lost_step:
            self.finish()
        if not (self._num_entries or self.has_earlier or self._pending):
            return None
        self._update_carried()
        storage = self._storage
        saved = SavedFiles(storage.round, storage.rank, self._num_entries, now_ns())
        for path in self._carried:
            state, content = _state_of(path, self._is_read(path))
            saved.states[path] = state
            if state is not None and content is not None and not has_credentials(content):
                saved.contents[state.digest] = content
        # The next start puts the displaced files back, and with them their folders.
        folders = {folder for path in self._pending for folder in parents(path)}
        saved.states |= {folder: None for folder in folders if not os.path.lexists(folder)}
        saved.states |= self._pending
        self._saved = set(saved.contents)
        return saved

    def _update_carried(self) -> None:
        """Choose the paths whose state each snapshot holds, and begin a new interval."""
        ages = self._carried.items()
        self._carried = {path: age + 1 for path, age in ages if age < CARRIED_FOR}
        if len(self._num_changes) > MAX_ENTRIES:
            self._num_changes.clear()
        self._num_changes.update(self._changed)
        for path in self._changed:
            has_room = path in self._carried or len(self._carried) < MAX_CARRIED
            if has_room and self._num_changes[path] >= CARRIED_AFTER and self._is_created(path):
                self._carried[path] = 0
        self._changed = set()
        self._rewritten = set()

    # Undoing

    def first_step_after_changes(self) -> int | None:
        """Return the first step whose snapshot is newer than all changes of the last training.

        Returns None if a path may be carried, because its later changes have no entries.
        """
        section = self._history.last_section
        entries = [one for one in self._history.entries(Before) if one.section == section]
        num_changes = Counter(path for path, _ in {(one.path, one.step) for one in entries})
        if len(entries) >= MAX_ENTRIES or max(num_changes.values(), default=0) >= CARRIED_AFTER:
            return None
        # A thread's changes have no `Before` entry.
        written = [one for one in self._history.entries(Output) if not one.is_cache]
        changes: list[Before | Output | Removed] = [
            *entries,
            *written,
            *self._history.entries(Removed),
        ]
        return 1 + max((one.step for one in changes if one.section == section), default=0)

    def lost_changes(self, saved: SavedFiles, section: int, step: int) -> list[Before]:
        """Return this rank's entries that are newer than a snapshot, oldest first."""
        history, rank = self._history, self._storage.rank
        rounds = list(dict.fromkeys(line.round for line in history.lines))
        is_known = saved.round in rounds and saved.rank == rank
        first = (rounds.index(saved.round), saved.num_entries) if is_known else (0, 0)
        numbers = {round_: number for number, round_ in enumerate(rounds)}
        entries = [
            line.entry
            for line in history.lines
            if isinstance(line.entry, Before) and line.rank == rank
            if line.entry.section == section and line.entry.step >= step
            if (numbers[line.round], line.entry.number) >= first
        ]
        flags = self._flags(entries)
        return [entry for entry in entries if entry.path not in flags]

    def _flags(self, entries: list[Before]) -> set[str]:
        """Return the small new files with which a script may have noted that something has
        happened.

        They are not undone. A script that sends a mail once, or fails once on purpose, would
        otherwise do it again.

        A flag is a new file of at most `MAX_FLAG_BYTES`, or a new empty folder. In a folder that
        the job has created, only a file with a name such as `mail_sent` counts. Elsewhere any name
        does, except a checkpoint's. What lies in a folder of the lost steps, or is a renamed
        output, is never a flag.
        """
        before = {entry.path: entry.state for entry in reversed(entries)}
        new = {path for path, state in before.items() if state is None}
        sources = {_identity(state): path for path, state in before.items() if state}
        flags = set()
        for path in new:
            now = _state_of(path, False)[0]
            if now is None or now.target or is_of_kind(path, Kind.CHECKPOINT):
                continue
            source = sources.get(_identity(now), "")
            is_tiny = not os.listdir(path) if now.is_folder else now.size <= MAX_FLAG_BYTES
            has_name = is_of_kind(path, Kind.FLAG) and not now.is_folder
            is_flag = has_name or not self._is_created(os.path.dirname(path))
            is_own_output = (source and self._is_created(source)) or new.intersection(parents(path))
            if is_tiny and is_flag and not is_own_output:
                flags |= {path, source}
        return flags

    def undo(self, saved: SavedFiles, lost: list[Before], last_step: int, store: str) -> None:
        """Put the files as they were at a snapshot.

        Args:
            saved: What that snapshot holds.
            lost: The result of `lost_changes`.
            last_step: The newest step that the journal has.
            store: The folder for what the lost steps have written.
        """
        # An earlier start may have died with files in the store. `JobFiles.before_set_up` has put
        # them back only for the run that it expected, and the script may have opened another.
        Displaced(store).put_back()
        changes = [(entry.path, entry.state) for entry in lost]
        wanted = states_at_snapshot(saved.states, changes)
        for folder in [path for path, state in wanted.items() if state is None]:
            if is_of_kind(folder, Kind.CHECKPOINT):  # other ranks and native code write there too
                wanted |= dict.fromkeys(below(folder))
        found = {path: _state_of(path, False)[0] for path in wanted if not self._is_exempt(path)}
        states = [state for _, state in changes] + list(wanted.values())
        digests = {_identity(state): state.digest for state in states if state and state.digest}
        wrong = {path: now for path, now in found.items() if not _is_same(wanted[path], now)}
        if not wrong:
            return

        displaced = self._displaced = Displaced(store)
        self._last_lost_step = max([last_step, *(entry.step for entry in lost)])
        moved = {_identity(now): path for path, now in wrong.items() if now and not now.is_folder}
        # A renamed file is found by its identity. Other old contents come from the record.
        sources: dict[str, str | bytes] = {}
        for path in wrong:
            if (state := wanted[path]) is not None and not state.is_folder:
                digest = digests.get(_identity(state), "")
                content = (
                    saved.contents.get(digest, self._storage.content(digest)) if digest else None
                )
                source = moved.pop(_identity(state), "") or state.target or content
                if source is not None:
                    sources[path] = source
        self._clear(displaced, wanted, wrong, sources)
        for path in sorted(wrong):
            if (state := wanted[path]) is not None:
                with contextlib.suppress(OSError):  # `repeats.py` still excuses its removal
                    self._restore(displaced, path, state, sources.get(path), saved.time_ns)
        if displaced.paths and not self._storage.rank:
            logger.info(f"Moved the files of lost steps to {store}, until those have run again.")

    def _clear(
        self,
        displaced: Displaced,
        wanted: dict[str, FileState | None],
        wrong: dict[str, FileState | None],
        sources: dict[str, str | bytes],
    ) -> None:
        """Move the files that are in the way, or must go elsewhere, to the store.

        Args:
            displaced: The store.
            wanted: The state of each path at the snapshot. None is absent.
            wrong: The present state of each path that differs from it.
            sources: What gives a path its old content: another path, a link's target, or bytes.
        """
        origins = {source for source in sources.values() if isinstance(source, str)}
        files = [path for path, now in wrong.items() if now and not now.is_folder]
        in_the_way = [p for p in files if wanted[p] is None or p in sources or p in origins]
        # Somebody else may have added to a file that the job reads and writes.
        displaced.add(in_the_way, {p for p in in_the_way if isinstance(sources.get(p), bytes)})
        for path in sorted(wrong, reverse=True):
            if wanted[path] is None:
                with contextlib.suppress(OSError):
                    os.rmdir(path)
                    self.removed_folders.add(path)
                if not os.path.lexists(path):
                    self._pending[path] = None
        removed = self.removed_folders
        self.removed_folders = {path for path in removed if os.path.dirname(path) not in removed}

    def _restore(
        self,
        displaced: Displaced,
        path: str,
        state: FileState,
        source: str | bytes | None,
        snapshot_ns: int,
    ) -> None:
        """Give one path its state at the snapshot. Without a `source`, a file gets a stand-in."""
        if source is None and not self._is_created(path):  # such as a stop file
            return
        # Native code may have made it in a lost step, and could not write through a stand-in.
        is_newer = bool(snapshot_ns) and state.mtime_ns > snapshot_ns + ROUNDING_NS
        if source is None and is_newer and not state.is_folder:
            return
        os.makedirs(os.path.dirname(path), exist_ok=True)
        if state.is_folder:
            displaced.note_stand_in(path)
            self._pending[path] = state
            os.makedirs(path, exist_ok=True)
        elif isinstance(source, bytes):
            displaced.write(path, source, state.mode, state.mtime_ns)
        elif source is None:
            self.unavailable[path] = self._pending[path] = state
            if not os.path.lexists(path):
                displaced.note_stand_in(path)
                os.symlink(STAND_IN, path)
        elif source == state.target:
            os.symlink(source, path)
        else:
            displaced.move(source, path)

    def finish(self) -> None:
        """Remove the stand-ins, and put back the files that the repeated steps have not written."""
        displaced = self._displaced
        self._displaced = None
        self._pending = {}
        self.unavailable = {}
        if displaced is not None:
            displaced.put_back()


def status_from(state: FileState) -> os.stat_result:
    """Return what `os.stat` has said of a file that is gone."""
    seconds = state.mtime_ns / 1e9
    fields = (state.mode, state.inode, 0, 1, os.geteuid(), os.getegid(), state.size)
    times = {f"st_{kind}time": seconds for kind in "amc"}
    times_ns = {f"st_{kind}time_ns": state.mtime_ns for kind in "amc"}
    return os.stat_result((*fields, *[int(seconds)] * 3), times | times_ns)


def _state_of(path: str, reads: bool) -> tuple[FileState | None, bytes | None]:
    """Return a path's state, and with `reads` the content of a small file."""
    status = status_of(path)
    if status is None:
        return None, None
    state = FileState(status.st_mode, status.st_size, status.st_mtime_ns, status.st_ino)
    with contextlib.suppress(OSError):
        if stat.S_ISLNK(status.st_mode):
            return replace(state, target=os.readlink(path)), None
        if reads and stat.S_ISREG(status.st_mode) and status.st_size <= MAX_CONTENT_BYTES:
            content = Path(path).read_bytes()
            return replace(state, digest=xxh3_64_hexdigest(content)), content
    return state, None


def _identity(state: FileState) -> Identity:
    return Identity(state.inode, state.size, state.mtime_ns)


def _is_same(wanted: FileState | None, now: FileState | None) -> bool:
    """Return True if a path is in its wanted state already."""
    if wanted is None or now is None:
        return wanted is now
    if wanted.is_folder or wanted.target:
        return (wanted.is_folder, wanted.target) == (now.is_folder, now.target)
    # Some file servers give each host other inodes.
    return (wanted.size, wanted.mtime_ns) == (now.size, now.mtime_ns)
