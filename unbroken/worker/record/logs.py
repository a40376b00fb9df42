"""Continue the job's text logs, with each step once.

A snapshot holds the length of each log. A restart's set-up appends to the file instead of emptying
it, so its errors stay on record. Once the state is restored, the file is cut to that length. The
text that is cut goes to the run folder first.
"""

from __future__ import annotations

import contextlib
import os
import threading
import weakref
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import IO, Any

from msgspec import Struct, structs

from unbroken.core.errors import UnbrokenError
from unbroken.worker.record.entries import Appended, Entry, Opened, Rewritten, is_training
from unbroken.worker.record.history import History
from unbroken.worker.record.storage import Storage

MAX_LOGS = 64
"""A rank follows the logs that it has opened last. The others may get a step twice."""

MAX_CUT_BYTES = 64 << 20
"""More than this is data, not the rows of repeated steps. It is left as it is."""


class Length(Struct, frozen=True, array_like=True):
    """A log in a snapshot.

    Attributes:
        inode: Tells the file from one that has replaced it, or that has the same path on another
            node.
        has_other_writer: The file has grown while this rank was not writing.
    """

    path: str
    inode: int
    size: int
    is_open: bool
    has_other_writer: bool
    num_ranks: int = 1


@dataclass
class _Log:
    """Another thread may open or write the file while a boundary measures it.

    A lock could be inherited by a loader's worker, so a measurement names the `version` that it
    began with.
    """

    version: int = 0
    """Counts how often this process has opened or cut the file."""
    measured_version: int = -1
    measured_size: int = 0
    files: weakref.WeakSet[IO[Any]] = field(default_factory=weakref.WeakSet)
    num_open: int = 0
    recorded_phase: int = -1
    """-1 until the file is known to be a log."""
    has_other_writer: bool = False

    def add(self, file: IO[Any], size: int) -> None:
        """Follow a file that had this size when it was opened."""
        if self.measured_version == self.version and not self.num_open:
            self.has_other_writer |= size != self.measured_size
        self.files = weakref.WeakSet([*self.files, file])  # `flush` may be reading the old set
        self.version += 1

    def measured(self, version: int, size: int, num_open: int) -> None:
        """Keep the size at a boundary, and check that this process wrote all that was added."""
        if size > self.measured_size:
            positions = self.flush()  # after the size, so they include every write in it
            if self.measured_version == self.version and len(positions) == self.num_open:
                self.has_other_writer |= size > max(positions, default=0)
        self.measured_size = size
        self.num_open = num_open
        self.measured_version = version

    def flush(self) -> list[int]:
        """Write what is buffered, which a kill would lose.

        Returns the position of each open file.
        """
        positions = []
        for file in list(self.files):
            # It is closed, or the script will meet this error itself.
            with contextlib.suppress(OSError, ValueError, RuntimeError):
                file.flush()
                positions.append(os.lseek(file.fileno(), 0, os.SEEK_CUR))
        return positions


def merged(of_ranks: Iterable[Iterable[Length]]) -> list[Length]:
    """Join the ranks' lengths. The last rank to reach the boundary has seen the rows of all."""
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
    return list(lengths.values())


class Logs:
    """The text files that one process has created, and appends to or keeps open."""

    def __init__(self, storage: Storage, history: History) -> None:
        self._storage = storage
        self._logs: dict[str, _Log] = {}
        self._earlier: dict[str, list[Appended]] = {}
        for line in history.lines:
            self._read(line.entry)
        self._own_earlier = {entry.path for entry in history.entries(Appended, rank=storage.rank)}
        self._rewritten = {entry.path: entry.step for entry in history.entries(Rewritten)}
        self._size_before_set_up: dict[str, int] = {}
        self._reopened_later: set[str] = set()

    def _read(self, entry: Entry) -> None:
        if isinstance(entry, Appended):
            kept = self._earlier.setdefault(entry.path, [])
            while kept and kept[-1].offset >= entry.offset:  # those rows have been cut
                kept.pop()
            kept.append(entry)
        elif isinstance(entry, Opened) and entry.is_branch and entry.is_new:
            for kept in self._earlier.values():
                kept[:] = [structs.replace(older, step=-1) for older in kept]

    def was_log(self, path: str) -> bool:
        """Return True if an earlier start has used this file as a log while it trained."""
        return any(is_training(entry.phase) for entry in self._earlier.get(path, ()))

    def continues(self, path: str, *, is_replaying: bool) -> bool:
        """Return True if opening this file must not empty it."""
        if path in self._reopened_later:  # the script opens its log at its first row
            self._reopened_later.discard(path)
            return True
        return is_replaying and self.was_log(path)

    def opened(
        self, path: str, file: IO[Any], phase: int, step: int, *, appends: bool, is_replaying: bool
    ) -> None:
        """Follow a text file that the job has opened for writing."""
        size = os.fstat(file.fileno()).st_size
        log = self._logs.pop(path, None)
        if log is not None and log.recorded_phase >= 0 and not appends and is_training(phase):
            self._storage.add(Rewritten(path, step))
        if log is None or not appends:
            log = _Log()
        log.add(file, size)
        self._logs[path] = log
        if len(self._logs) > MAX_LOGS:
            self._forget_one()
        if is_replaying and path in self._earlier:
            self._size_before_set_up.setdefault(path, size)
            log.recorded_phase = 0
        elif appends:
            # A background thread may write a step's row after its boundary, where the length was
            # taken.
            in_background = threading.current_thread() is not threading.main_thread()
            if in_background or log.recorded_phase != phase:
                log.recorded_phase = phase
                self._storage.add(Appended(path, phase, step, size, in_background))

    def _forget_one(self) -> None:
        closed = [
            path for path, log in list(self._logs.items()) if all(file.closed for file in log.files)
        ]
        written_whole = [path for path in closed if self._logs[path].recorded_phase < 0]
        del self._logs[next(iter(written_whole or closed or self._logs))]

    def lengths(self, phase: int, step: int) -> list[Length]:
        """Measure the logs at a boundary."""
        lengths = []
        for path, log in list(self._logs.items()):
            version = log.version
            positions = log.flush()
            found = _status(path) if positions or log.recorded_phase >= 0 else None
            if found is None:  # written whole, or removed
                self._logs.pop(path, None)
                continue
            if positions and log.recorded_phase != phase:
                log.recorded_phase = phase
                self._storage.add(Appended(path, phase, step, found.st_size))
            log.measured(version, found.st_size, len(positions))
            lengths.append(
                Length(path, found.st_ino, found.st_size, bool(positions), log.has_other_writer)
            )
        return lengths

    def resume(
        self, saved: list[Length], phase: int, step: int, *, is_early: bool, repeats_steps: bool
    ) -> None:
        """Cut the logs to where they were at the restored step.

        Args:
            saved: The `merged` lengths of the snapshot.
            is_early: The logging of `step` is repeated too.
            repeats_steps: If False, only the lines of this set-up are cut. Anyone may have added to
                the file since a stop.
        """
        by_file = {(length.path, length.inode): length for length in saved}
        known = {length.path for length in saved}
        for path in self._own_earlier | self._size_before_set_up.keys():
            log = self._logs.get(path) or _Log(recorded_phase=0)
            is_open = bool(log.flush())
            if (found := _status(path)) is None:
                continue
            length = by_file.get((path, found.st_ino))
            sizes = [self._size_before_set_up.get(path, found.st_size)]
            is_replaced = (length is None and path in known) or self._rewritten.get(
                path, -1
            ) >= step
            if repeats_steps and not is_replaced:
                sizes += self._repeated_from(path, length, phase, step, is_early=is_early)
            if length is not None:
                log.has_other_writer = length.has_other_writer
                self._logs[path] = log
                if length.is_open and not is_open:
                    self._reopened_later.add(path)
            if not log.has_other_writer:
                self._cut(path, min(sizes), may_remove=length is None and not is_open)
            _seek_end(log)
        self._size_before_set_up.clear()

    def _repeated_from(
        self, path: str, length: Length | None, phase: int, step: int, *, is_early: bool
    ) -> list[int]:
        """Return offsets at which rows begin that the restart writes again."""
        entries = [entry for entry in self._earlier[path] if entry.phase >= phase]
        if any(entry.in_background for entry in entries):
            first_repeated = step if is_early else step + 1
            return [
                entry.offset
                for entry in entries
                if entry.step >= first_repeated or entry.phase > phase
            ]
        if length is not None:
            return [length.size]
        # The log was begun after the snapshot.
        return [entry.offset for entry in entries if entry.step >= step]

    def _cut(self, path: str, size: int, *, may_remove: bool) -> None:
        # Then some rows are there twice.
        with contextlib.suppress(OSError, UnbrokenError), open(path, "rb+") as file:
            file.seek(size)
            text = file.read(MAX_CUT_BYTES + 1)
            if not 0 < len(text) <= MAX_CUT_BYTES:
                return
            self._storage.keep_cut_text(path, text)
            file.truncate(size)
            if may_remove and not size:  # the script may write its header only into a new file
                os.unlink(path)


def _seek_end(log: _Log) -> None:
    log.version += 1
    for file in list(log.files):
        with contextlib.suppress(OSError, ValueError):
            file.seek(0, os.SEEK_END)


def _status(path: str) -> os.stat_result | None:
    with contextlib.suppress(OSError):
        return os.stat(path)
    return None
