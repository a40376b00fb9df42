"""Count the bytes that a rank writes to each log, so that a restart cuts only the job's own rows.

Two jobs may append to one `results.csv`. Cutting it back to a snapshot's length would then remove
the other job's rows. So each rank keeps a *tally*: the file's size when it began, and the bytes
that it has written since. If the file's size is not the sum of all ranks' tallies, it has had
another writer, and is not cut. Instead, a repeated write is left out if the rank's first attempt
has written the same rows.

The tallies are stored on the node before each write, so a kill leaves no row uncounted. A thread
*shares* them, which means that it copies them to the run folder, for a restart on another node.
"""

from __future__ import annotations

import contextlib
import io
import os
import threading
from collections.abc import Iterable
from functools import partial
from typing import IO, Any

import msgspec
from msgspec import Struct

from unbroken.core.errors import UnbrokenError
from unbroken.core.ports import SystemClock, unix_time
from unbroken.worker.record.entries import Idle
from unbroken.worker.record.storage import Storage, decoded

FIRST_RANK_SHARE_S = 1.5
SHARE_S = 15.0
"""The copy in the run folder is written at most this often, unless a log is new."""

MAX_URGENT = 64
"""The first write to each of so many logs is shared at once."""

MAX_SPANS = 32
"""How many of its newest ranges a tally keeps."""


class Tally(Struct, array_like=True):
    """One rank's writes to one log. It is stored: see docs/format.md.

    Attributes:
        base, num_bytes: The file's size when the count began, and the bytes written since.
        floor: Bytes below this offset are never cut.
        end: Where the last write ended.
        spans: The start and the end of the newest ranges that the rank has written.
        num_last: The length of the last write, which a kill may have prevented.
    """

    base: int
    floor: int
    num_bytes: int = 0
    end: int = 0
    spans: list[tuple[int, int]] = []
    num_last: int = 0

    def add(self, start: int, num_bytes: int) -> None:
        """Count a write at this offset."""
        self.num_bytes += num_bytes
        self.num_last = num_bytes
        self.add_span(start, start + num_bytes)

    def take_back(self, num_bytes: int) -> None:
        """Undo the last `add`, which was for so many bytes."""
        self.num_bytes -= num_bytes
        self.num_last = 0
        self.end -= num_bytes
        self.spans = self.spans_within(0, self.end)

    def add_span(self, start: int, end: int) -> None:
        """Note that the rank has written this range."""
        if self.spans and self.spans[-1][1] == start:
            start = self.spans.pop()[0]
        self.spans = [*self.spans, (start, end)][-MAX_SPANS:]
        self.end = end

    def spans_within(self, start: int, end: int) -> list[tuple[int, int]]:
        """Return the parts of a range that the rank has written."""
        clipped = [(max(first, start), min(last, end)) for first, last in self.spans]
        return [(first, last) for first, last in clipped if first < last]


class _Stored(Struct, array_like=True):
    """A rank's tallies by path, at the time of their last change.

    With `is_exact`, no later write is missing from them.
    """

    time_s: float
    is_exact: bool
    logs: dict[str, Tally]


class Tallies:
    """The tallies of one rank, which each start takes over from the start before.

    Args:
        storage: Where they are stored.
        earlier: The logs that the earlier starts of this rank have written.
        idle: The tallies that those starts have `put_aside`, oldest first.
    """

    def __init__(self, storage: Storage, earlier: set[str], idle: Iterable[Idle]) -> None:
        self._storage = storage
        self._pid = os.getpid()
        self._clock = SystemClock()
        self._is_due = threading.Event()
        self._sharer: threading.Thread | None = None
        self._is_urgent = threading.Event()
        self._period_s = SHARE_S if storage.rank else FIRST_RANK_SHARE_S
        self._stored = self._read([storage.rank]).get(storage.rank, _Stored(0.0, True, {}))
        self._logs = self._stored.logs
        self._lagging = set(self._logs)
        """The logs whose tally may lack the earlier start's last writes."""
        self._idle = {one.path: one for one in idle if one.path not in self._logs}
        self._uncounted = set(filter(_is_in_folder, earlier - {*self._logs, *self._idle}))
        """The logs without a tally, because the node was lost before it had shared one."""
        self._announced: set[str] = set()
        self.expected: dict[str, bytearray] = {}
        """For each log, the rank's own rows that were not cut, and are due to come again."""
        self._expected_end: dict[str, int] = {}
        """The offset at which those rows end."""

    def count(self, path: str, file: IO[Any], size: int, *, appends: bool) -> None:
        """Count what is written through a file that has just been opened with this size."""
        self._catch_up(path)
        if not appends or self.has_shrunk(path, size) or path not in self._logs:
            self._logs[path] = Tally(size, size)
            self.expected.pop(path, None)
        raw = getattr(getattr(file, "buffer", file), "raw", None)
        if isinstance(raw, io.FileIO):  # its buffer looks the method up by name
            vars(raw)["write"] = partial(self._write, path, raw.fileno())

    def has_shrunk(self, path: str, size: int) -> bool:
        """Return True if a log of this size is shorter than this rank has left it."""
        return path in self._logs and size < self._logs[path].end

    def num_bytes(self, path: str) -> int:
        """Return how many bytes this rank has written to a log since its count began."""
        return self._logs[path].num_bytes if path in self._logs else 0

    def forget(self, path: str) -> None:
        """Stop counting a file that is no log."""
        self._logs.pop(path, None)

    def put_aside(self, path: str) -> None:
        """Move an idle log's tally to the launch record, because each write stores all others."""
        if (tally := self._logs.pop(path, None)) is not None:
            self._idle[path] = Idle(path, tally.base, tally.floor, tally.num_bytes, tally.end)
            self._storage.add(self._idle[path])

    def own_from(self, path: str, size: int) -> int:
        """Return the offset from which all bytes of a file with this size are the job's."""
        self._catch_up(path)
        own = self._logs.get(path)
        if own is None:
            return size
        if own.base + own.num_bytes == size:
            return own.floor
        of_others = [
            one.logs for rank, one in self._read(None).items() if rank != self._storage.rank
        ]
        tallies = [own, *(logs[path] for logs in of_others if path in logs)]
        counted = min(one.base for one in tallies) + sum(one.num_bytes for one in tallies)
        return min(one.floor for one in tallies) if counted == size else size

    def begin(self, path: str, size: int, floor: int) -> None:
        """Count anew from `size`, after a cut. Bytes below `floor` may be another writer's."""
        self._lagging.discard(path)
        spans = self._logs[path].spans_within(0, size) if path in self._logs else []
        if path in self._uncounted:
            self._uncounted.remove(path)
            spans = [(0, size)]
        self._logs[path] = Tally(size, min(floor, size), end=size, spans=spans)
        self._store()

    def expect(self, path: str, start: int, end: int, *, is_exclusive: bool) -> None:
        """Remember this rank's rows between two offsets, which were not cut and will come again.

        Call after `begin`. With `is_exclusive`, any row there may be this rank's.
        """
        spans = [(start, end)] if is_exclusive else self._logs[path].spans_within(start, end)
        with contextlib.suppress(OSError), open(path, "rb") as file:
            self.expected[path] = bytearray().join(
                os.pread(file.fileno(), last - first, first) for first, last in spans
            )
        self._expected_end[path] = spans[-1][1] if spans else -1

    def share_final(self) -> None:
        """Copy the tallies to the run folder as exact. Call when a training ends in good order."""
        self._stored.is_exact = True
        if self._logs:
            self._share()

    def _num_there_already(self, path: str, fd: int, data: bytes) -> int:
        """Return how many bytes at the start of a write repeat the expected rows.

        A part of a row is written again, unless the file ends with it. So is everything from the
        first row that differs.
        """
        rows = self.expected.pop(path, bytearray())
        differences = (
            at for at, (old, new) in enumerate(zip(rows, data, strict=False)) if old != new
        )
        same = len(data) if rows.startswith(data) else next(differences, len(rows))
        if os.getpid() != self._pid:
            return 0
        is_torn_end = same == len(rows) and os.fstat(fd).st_size == self._expected_end.get(path)
        same = same if is_torn_end else data.rfind(b"\n", 0, same) + 1
        if same == len(data):
            del rows[:same]
            self.expected[path] = rows
        return same

    def _write(self, path: str, fd: int, data: Any) -> int:
        """Replaces the `write` of a log's raw file, and counts its bytes."""
        if path in self.expected and (same := self._num_there_already(path, fd, bytes(data))):
            return same  # the buffer calls again with the rest
        tally = self._logs.get(path) if os.getpid() == self._pid else None
        num_bytes = 0
        if tally is not None:
            tally.add(_size_of(fd, tally.end), len(data))
            self._store()
        try:
            num_bytes = os.write(fd, data)
        except OSError as error:  # the job's own, which must not be diagnosed as ours
            error.__traceback__ = None
            raise
        finally:
            if tally is not None:
                self._correct(tally, fd, len(data), num_bytes)
        if tally and path not in self._announced and len(self._announced) < MAX_URGENT:
            self._announced.add(path)
            self._is_urgent.set()
        return num_bytes

    def _correct(self, tally: Tally, fd: int, num_counted: int, num_bytes: int) -> None:
        """Count a write anew if it was short, or has not begun at the file's old end."""
        end = tally.end - num_counted + num_bytes
        with contextlib.suppress(OSError):
            end = os.lseek(fd, 0, os.SEEK_CUR)
        if (end, num_bytes) != (tally.end, num_counted):
            tally.take_back(num_counted)
            tally.add(end - num_bytes, num_bytes)
            self._store()

    def _catch_up(self, path: str) -> None:
        """Fit the earlier start's tally to the log as that start has left it.

        A kill may come between a count and its write. A lost node's counts lag by seconds, so the
        log may have an uncounted end. But that end may be another job's too. So it is never cut,
        only compared with the repeated rows.
        """
        if (idle := self._idle.pop(path, None)) is not None:
            self._logs[path] = Tally(idle.base, idle.floor, idle.num_bytes, idle.end)
        tally = self._logs.get(path)
        if tally is None or path not in self._lagging:
            return
        with contextlib.suppress(OSError):  # the launcher may yet put it back
            status = os.stat(path)
            self._lagging.discard(path)
            if status.st_size == tally.end - tally.num_last:
                tally.take_back(tally.num_last)
            was_alone = tally.base + tally.num_bytes == tally.end
            if was_alone and status.st_size >= tally.end and _is_in_folder(path):
                tally.add_span(tally.end, status.st_size)

    def _store(self) -> None:
        """Store the tallies on this node, and wake the thread that shares them."""
        self._stored.time_s = unix_time(self._clock)
        self._stored.is_exact = False
        self._storage.write_tallies(msgspec.json.encode(self._stored))
        if not self._storage.is_sharing:
            return
        self._is_due.set()
        if self._sharer is None:
            self._sharer = threading.Thread(
                target=self._keep_sharing, name="unbroken-tallies", daemon=True
            )
            with contextlib.suppress(RuntimeError):  # the interpreter is shutting down
                self._sharer.start()

    def _keep_sharing(self) -> None:
        """Copy the tallies to the run folder. A thread does so, because a step must not wait."""
        while self._is_due.wait():
            self._is_due.clear()
            self._is_urgent.clear()
            self._share()
            self._is_urgent.wait(self._period_s)

    def _share(self) -> None:
        with contextlib.suppress(OSError, UnbrokenError):
            self._storage.share_tallies(msgspec.json.encode(self._stored))

    def _read(self, ranks: Iterable[int] | None) -> dict[int, _Stored]:
        """Return the newest counts of these ranks, or of all. This node's copy misses no write."""
        newest: dict[int, _Stored] = {}
        for rank, data in self._storage.read_tallies(ranks):
            stored = next(decoded(data.partition(b"\n")[0], _Stored), None)
            if stored is not None and (rank not in newest or stored.time_s > newest[rank].time_s):
                newest[rank] = stored
        return newest


def _size_of(fd: int, default: int) -> int:
    with contextlib.suppress(OSError):  # the write reports what is wrong
        return os.fstat(fd).st_size
    return default


def _is_in_folder(path: str) -> bool:
    """Return False for a file in the working directory itself, where jobs often share a table."""
    return os.path.dirname(path) != os.getcwd()
