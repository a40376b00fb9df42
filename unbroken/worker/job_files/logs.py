"""Continue the job's text logs after a restart, with each step once.

Suppose that `train.log` has rows up to step 95, and the job resumes from step 90:

1. The snapshot of step 90 holds the log's length.
2. The restart's set-up opens the log with mode "w". It appends instead, so the rows stay, and so do
   the errors of a set-up that fails.
3. Once the state is restored, the file is cut to the snapshot's length. The text that is cut goes
   to the run folder first.

The file is cut only if `tallies.py` shows that the job wrote every byte after that length.

The *set-up* is the script's code before a training, which each restart runs again. The
*replay* is all that a restart runs before the interrupted training goes on.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import weakref
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import IO, Any, TextIO, cast

from msgspec import Struct, structs

from unbroken.worker.job_files.tallies import Tallies
from unbroken.worker.record.entries import Appended, Entry, Idle, Opened, Rewritten, is_training
from unbroken.worker.record.history import History
from unbroken.worker.record.storage import Storage

MAX_LOGS = 1024
"""Beyond so many logs, a snapshot leaves out those that were not opened since the one before.

Such a log is followed again from its next row on.
"""

MAX_WRITTEN_WHOLE = 64
"""After so many new files, those that were written whole and closed are forgotten."""

MAX_CUT_BYTES = 64 << 20
"""More than this is data, not the rows of repeated steps. It is left as it is."""

VALUES = "values:"
"""Begins the `Length.path` of a log that is measured in values, such as TensorBoard's."""


class Length(Struct, frozen=True, array_like=True):
    """The size of one log in a snapshot. It is stored: see docs/format.md.

    Attributes:
        inode: Tells the file from one that has the same path on another node.
        is_open: The script had the file open at the snapshot.
        has_other_writer: The log must not be cut. This version reads it, but never sets it.
        num_ranks: How many ranks have measured this file.
    """

    path: str
    inode: int
    size: int
    is_open: bool
    has_other_writer: bool
    num_ranks: int = 1


@dataclass
class _Log:
    """The file objects through which this process writes one log."""

    files: weakref.WeakSet[IO[Any]] = field(default_factory=weakref.WeakSet)
    recorded_section: int = -1
    """-1 until the file is known to be a log."""
    is_recent: bool = True
    """It has been opened since the last snapshot."""

    def add(self, file: IO[Any]) -> None:
        """Add a file object, and forget the closed ones."""
        self.is_recent = True
        # Another thread's `flush` may be reading the old set.
        self.files = weakref.WeakSet([*(one for one in self.files if not one.closed), file])

    @property
    def is_closed(self) -> bool:
        return all(file.closed for file in list(self.files))

    @property
    def is_exclusive(self) -> bool:
        """True if the log is open with mode "w". Such a writer expects no other one."""
        return any("w" in file.mode and not file.closed for file in list(self.files))

    def flush(self) -> list[int]:
        """Flush this log's open file objects, and return the offset of each."""
        positions = []
        for file in list(self.files):
            # It is closed, or the script will meet this error itself.
            with contextlib.suppress(OSError, ValueError, RuntimeError):
                file.flush()
                positions.append(os.lseek(file.fileno(), 0, os.SEEK_CUR))
        return positions


def merged(of_ranks: Iterable[Iterable[Length]], own: Iterable[Length] = ()) -> list[Length]:
    """Join the ranks' lengths. The largest counts: the last rank has seen the rows of all.

    If several nodes have different files under one path, this rank's `own` file comes last.
    """
    lengths: dict[tuple[str, int], Length] = {}
    for length in (length for of_rank in of_ranks for length in of_rank):
        other = lengths.setdefault((length.path, length.inode), length)
        if other is not length:
            joined = structs.replace(
                other,
                size=max(other.size, length.size),
                num_ranks=other.num_ranks + 1,
                has_other_writer=False,
            )
            lengths[length.path, length.inode] = joined
    files = {(length.path, length.inode) for length in own}
    return [lengths[file] for file in sorted(lengths, key=files.__contains__)]


class Logs:
    """The text files that one process appends to or keeps open.

    Args:
        storage: Takes this process's new entries.
        history: The entries of the earlier starts.
        is_replaying: The process repeats code that has written these logs before, until `resume`.
    """

    def __init__(self, storage: Storage, history: History, *, is_replaying: bool) -> None:
        self._storage = storage
        self._is_replaying = is_replaying
        self._logs: dict[str, _Log] = {}
        self._maybe_no_logs: list[str] = []
        self._earlier: dict[str, list[Appended]] = {}
        """For each log of the earlier starts, the offsets at which they began to append."""
        for line in history.lines:
            self._read(line.entry)
        self._own_earlier = {entry.path for entry in history.entries(Appended, rank=storage.rank)}
        self._rewritten = {entry.path: entry.step for entry in history.entries(Rewritten)}
        self.tallies = Tallies(storage, self._own_earlier, history.entries(Idle, rank=storage.rank))
        self._before_set_up: dict[str, tuple[int, int]] = {}
        """The size and the tally of each log when repeated code opened it."""
        self.binary_files = _Log()
        """The job's binary files. They are never cut, but a kill must not lose their buffers."""
        self._to_write_anew: dict[str, IO[Any]] = {}
        self._is_read: set[str] = set()
        self.cut: dict[str, str] = {}
        """For each log that has lost the rows of repeated steps, where they are."""
        self.positions: dict[str, int] = {}
        """The lengths of the logs of `VALUES`, which `attach/log_files.py` continues."""
        self._reopened_later: set[str] = set()
        """The logs that were open at the snapshot, and that the restart has not opened yet."""

    def _read(self, entry: Entry) -> None:
        """Add an entry of an earlier start to `_earlier`."""
        if isinstance(entry, Appended):
            kept = self._earlier.setdefault(entry.path, [])
            while kept and kept[-1].offset >= entry.offset:  # those rows have been cut
                kept.pop()
            kept.append(entry)
        elif isinstance(entry, Opened) and entry.is_branch and entry.is_new:
            # A branch counts its own steps, so it repeats none of the rows so far.
            for kept in self._earlier.values():
                kept[:] = [structs.replace(older, step=-1) for older in kept]

    def was_log(self, path: str) -> bool:
        """Return True if an earlier start has used this file as a log while it trained."""
        return any(is_training(entry.section) for entry in self._earlier.get(path, ()))

    @property
    def has_any_to_resume(self) -> bool:
        """True if `resume` may cut a log."""
        return bool(self._own_earlier or self._before_set_up)

    def is_from_earlier_start(self, path: str) -> bool:
        """Return True if an earlier start has used this file as a log, in any section."""
        return path in self._earlier

    def is_log(self, path: str) -> bool:
        """Return True if any start has appended to this file, or had it open at a snapshot."""
        return path in self._earlier or (
            path in self._logs and self._logs[path].recorded_section >= 0
        )

    def read_again(self, path: str) -> None:
        """Note that repeated code reads a log. Its rows then stay after the restart.

        A script that has seen its rows, as in a cache of results, will not write them again. If
        only set-ups add to the file, it is data. The rows that this set-up has added are then cut
        at once, so that it does not read them twice.
        """
        found = _status(path)
        if (
            found
            and path in self._before_set_up
            and not any(one.section for one in self._earlier[path])
        ):
            self.flush()
            size = os.path.getsize(path)
            before = self._size_without_set_up(path, size, size)
            if self._cut(path, before, size, may_remove=False):
                del self._before_set_up[path]
                self.tallies.begin(path, before, before)
        self._is_read.add(path)
        self.tallies.expected.pop(path, None)

    def continues(self, path: str) -> bool:
        """Return True if opening this file must not empty it."""
        if path in self._reopened_later:  # the script opens its log at its first row
            self._reopened_later.discard(path)
            return True
        return self._is_replaying and self.was_log(path)

    def opened(self, path: str, file: IO[Any], section: int, step: int, *, appends: bool) -> None:
        """Begin to follow a text file that the job has opened for writing."""
        size = os.fstat(file.fileno()).st_size
        log = self._logs.pop(path, None)
        if log is None and len(self._maybe_no_logs) >= MAX_WRITTEN_WHOLE:
            self._forget_written_whole()
        is_rewritten = not appends or self.tallies.has_shrunk(path, size)
        if log is not None and log.recorded_section >= 0 and is_rewritten and is_training(section):
            self._storage.add(Rewritten(path, step))
        if log is None or not appends:
            log = _Log()
            self._maybe_no_logs.append(path)
        log.add(file)
        self.tallies.count(path, file, size, appends=appends)
        self._logs[path] = log
        if self._is_replaying and path in self._earlier:
            self._before_set_up.setdefault(path, (size, self.tallies.num_bytes(path)))
            log.recorded_section = 0
        elif appends:
            # A background thread may write a step's row after its boundary, where the length was
            # taken.
            in_background = threading.current_thread() is not threading.main_thread()
            if in_background or log.recorded_section != section:
                log.recorded_section = section
                self._storage.add(Appended(path, section, step, size, in_background))

    def write_anew(self, path: str, file: IO[Any]) -> None:
        """Continue a log that cannot be written in place, as in a mounted bucket.

        The log is written again from its start, once its length is known. Until then, `file`
        discards its text.
        """
        self._to_write_anew[path] = file
        if not self._is_replaying:  # otherwise `resume` knows how much of it stays
            self._write_anew(path, os.path.getsize(path))

    def _write_anew(self, path: str, size: int) -> None:
        """Write the first `size` bytes of a log again, and connect the script's file to it."""
        file = self._to_write_anew.pop(path)
        with open(path, "rb") as old:
            text = old.read()
        # The file is empty until it is closed, so all of it is kept.
        self.cut[path] = self._storage.keep_cut_text(path, text)
        self.tallies.begin(path, 0, 0)
        with open(path, "w") as new:
            if file.closed:
                self.tallies.count(path, new, 0, appends=True)
                new.buffer.write(text[:size])
                return
            file.flush()
            os.dup2(new.fileno(), file.fileno(), inheritable=False)
        # Only now, because closing any descriptor of a written file ends its upload.
        self._logs.setdefault(path, _Log(recorded_section=0)).add(file)
        self.tallies.count(path, file, 0, appends=True)
        cast(TextIO, file).buffer.write(text[:size])
        file.flush()

    def _forget_written_whole(self) -> None:
        """Stop following the files that have turned out to be no logs."""
        paths, self._maybe_no_logs = self._maybe_no_logs, []
        for path in paths:
            if (log := self._logs.get(path)) and log.recorded_section < 0 and log.is_closed:
                self._forget(path)

    def _forget(self, path: str) -> None:
        self._logs.pop(path, None)
        self.tallies.forget(path)

    def lengths(self, section: int, step: int) -> list[Length]:
        """Flush all files, and return the lengths of the logs for a snapshot."""
        self.binary_files.flush()
        with contextlib.suppress(Exception):  # a shell may have sent it to a file
            sys.stdout.flush()
        lengths = [
            Length(name, 0, size, False, False) for name, size in self.positions.copy().items()
        ]
        for path, log in list(self._logs.items()):
            positions = log.flush()
            is_wanted = log.is_recent or len(self._logs) <= MAX_LOGS
            log.is_recent = False
            found = (
                _status(path) if positions or (is_wanted and log.recorded_section >= 0) else None
            )
            if found is None:  # written whole, removed or idle
                if not is_wanted and log.recorded_section >= 0:
                    self.tallies.put_aside(path)
                self._forget(path)
                continue
            if positions and log.recorded_section != section:
                log.recorded_section = section
                self._storage.add(Appended(path, section, step, found.st_size))
            lengths.append(
                Length(path, found.st_ino, found.st_size, bool(positions), has_other_writer=False)
            )
        return lengths

    def resume(
        self, saved: list[Length], section: int, step: int, *, is_early: bool, repeats_steps: bool
    ) -> None:
        """Cut the logs to where they were at the restored step, and end the replay.

        Args:
            saved: The `merged` lengths of the snapshot.
            section, step: The restored training and its step.
            is_early: The logging of `step` is repeated too.
            repeats_steps: If False, only the lines of this set-up are cut.
        """
        self._is_replaying = False
        self.positions = {one.path: one.size for one in saved if one.path.startswith(VALUES)}
        lengths = {length.path: length for length in saved if length.inode or length.size}
        for path in {*self._own_earlier, *self._before_set_up, *self._to_write_anew}:
            log = self._logs.get(path) or _Log(recorded_section=0)
            is_open = bool(log.flush())
            if (found := _status(path)) is None:
                if self.tallies.num_bytes(path):  # another rank has cut all of it
                    self.tallies.begin(path, 0, 0)
                continue
            length = lengths.get(path)
            # Bytes below `floor` may be another writer's. The repeated rows begin at `start`.
            floor = 0 if path in self._to_write_anew else self.tallies.own_from(path, found.st_size)
            # `size` becomes the length to cut to. Repeated rows that cannot be cut stay, and
            # `tallies.expect` then keeps them from being written twice.
            size = before_set_up = self._size_without_set_up(path, found.st_size, floor)
            later = [entry.offset for entry in self._earlier[path] if entry.section > section]
            if length is not None and length.is_open and not repeats_steps:
                later.append(length.size)  # no entry marks where the training's rows end
            offsets = list(later)
            if repeats_steps:
                offsets += self._repeated_from(path, length, section, step, is_early=is_early)
            start = min([size, *offsets]) if self._is_appended_again(path, step) else size
            if not later:  # rows from after the training may never come again
                size = min(size, max(start, floor))
            if path in self._to_write_anew:
                self._write_anew(path, size)
                continue
            if length is not None:
                self._logs[path] = log
                if length.is_open and not is_open:
                    self._reopened_later.add(path)
            if length is None or not length.has_other_writer:
                kept = self._cut(
                    path, size, found.st_size, may_remove=length is None and not is_open
                )
                if kept and size < before_set_up:
                    self.cut[path] = kept
            found = _status(path)
            self.tallies.begin(path, found.st_size if found else 0, floor)
            if 0 < before_set_up - start <= MAX_CUT_BYTES:
                self.tallies.expect(path, start, before_set_up, is_exclusive=log.is_exclusive)
            _seek_end(log)
        self._before_set_up.clear()

    def flush(self) -> None:
        for log in list(self._logs.values()):
            log.flush()

    def _size_without_set_up(self, path: str, size: int, floor: int) -> int:
        """Return a log's size without the repeated set-up's lines, if all are the job's."""
        before, counted = self._before_set_up.get(path, (size, 0))
        is_own = floor <= before or size - before == self.tallies.num_bytes(path) - counted
        return before if is_own else size

    def _is_appended_again(self, path: str, step: int) -> bool:
        """Return False if a cut could lose rows, as the script has rewritten or read the log."""
        is_rewritten = self._rewritten.get(path, -1) >= step
        return not (is_rewritten or path in self._is_read)

    def _repeated_from(
        self, path: str, length: Length | None, section: int, step: int, *, is_early: bool
    ) -> list[int]:
        """Return offsets at which rows begin that the restart writes again."""
        entries = [entry for entry in self._earlier[path] if entry.section == section]
        if any(entry.in_background for entry in entries):
            first_repeated = step if is_early else step + 1
            return [entry.offset for entry in entries if entry.step >= first_repeated]
        if length is not None:
            return [length.size]
        # The log was begun after the snapshot.
        return [entry.offset for entry in entries if entry.step >= step]

    def _cut(self, path: str, size: int, old_size: int, *, may_remove: bool) -> str:
        """Cut a log to `size`, and return where the rest is kept.

        Returns "" if it was not cut, so that some rows will be there twice.
        """
        if not 0 < old_size - size <= MAX_CUT_BYTES:
            return ""
        with contextlib.suppress(OSError), open(path, "rb+") as file:
            file.seek(size)
            kept = self._storage.keep_cut_text(path, file.read(old_size - size))
            if os.fstat(file.fileno()).st_size != old_size:  # another job or rank came between
                return ""
            file.truncate(size)
            if may_remove and not size:  # the script may write its header only into a new file
                os.unlink(path)
            return kept
        return ""


def _seek_end(log: _Log) -> None:
    for file in list(log.files):
        with contextlib.suppress(OSError, ValueError):
            file.seek(0, os.SEEK_END)


def _status(path: str) -> os.stat_result | None:
    with contextlib.suppress(OSError):
        return os.stat(path)
    return None
