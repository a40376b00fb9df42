"""Count the bytes that a rank writes to each log, so that a restart cuts only its own.

A file whose size is not the sum of those counts has had another writer.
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
from unbroken.worker.record.storage import Storage, decoded

SYNC_S = 0.5
"""The copy in the run folder follows each write, and is sent to its server this often."""

LAG_S = 4 * SYNC_S
"""A lost node's last writes may be missing from that copy for this long."""


class Tally(Struct, array_like=True):
    """One rank's writes to one log. It is stored: see docs/format.md.

    Attributes:
        base: The file's size when the count began.
        floor: Bytes below this offset are never cut.
        end, time_s: Where and when the last write ended. The time is 0 if no write can be missing.
    """

    base: int
    floor: int
    num_bytes: int = 0
    end: int = 0
    time_s: float = 0.0


class _Stored(Struct, array_like=True):
    time_s: float
    logs: dict[str, Tally]


class Tallies:
    """The counts of one rank, which each start takes over from the one before."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._pid = os.getpid()
        self._clock = SystemClock()
        self._is_due = threading.Event()
        self._sharer: threading.Thread | None = None
        self._logs = self._read([storage.rank]).get(storage.rank, {})
        self._lagging = {path for path, tally in self._logs.items() if tally.time_s}

    def count(self, path: str, file: IO[Any], size: int, *, appends: bool) -> None:
        """Count what is written through a file that has just been opened with this size."""
        self._catch_up(path)
        if not appends or self.has_shrunk(path, size) or path not in self._logs:
            self._logs[path] = Tally(size, size)
        raw = getattr(getattr(file, "buffer", file), "raw", None)
        if isinstance(raw, io.FileIO):  # its buffer looks the method up by name
            vars(raw)["write"] = partial(self._write, path, raw.fileno())

    def has_shrunk(self, path: str, size: int) -> bool:
        return path in self._logs and size < self._logs[path].end

    def num_bytes(self, path: str) -> int:
        return self._logs[path].num_bytes if path in self._logs else 0

    def forget(self, path: str) -> None:
        self._logs.pop(path, None)

    def own_from(self, path: str, size: int) -> int:
        """Return the offset from which all bytes of a file with this size are the job's."""
        self._catch_up(path)
        own = self._logs.get(path)
        if own is None:
            return size
        if own.base + own.num_bytes == size:
            return own.floor
        of_others = self._read(None) | {self._storage.rank: {}}
        tallies = [own, *(logs[path] for logs in of_others.values() if path in logs)]
        counted = min(one.base for one in tallies) + sum(one.num_bytes for one in tallies)
        return min(one.floor for one in tallies) if counted == size else size

    def begin(self, path: str, size: int, floor: int) -> None:
        """Count anew after a cut."""
        self._logs[path] = Tally(size, min(floor, size), end=size)
        self._store()

    def share_final(self) -> None:
        """Call when a training ends in good order."""
        for tally in list(self._logs.values()):
            tally.time_s = 0.0
        if self._logs:
            self._share()

    def _write(self, path: str, fd: int, data: Any) -> int:
        try:
            num_bytes = os.write(fd, data)
        except OSError as error:  # the job's own, which must not be diagnosed as ours
            error.__traceback__ = None
            raise
        tally = self._logs.get(path)
        if tally is not None and os.getpid() == self._pid:
            tally.num_bytes += num_bytes
            tally.time_s = unix_time(self._clock)
            with contextlib.suppress(OSError):
                tally.end = os.lseek(fd, 0, os.SEEK_CUR)
            self._store()
        return num_bytes

    def _catch_up(self, path: str) -> None:
        """Add the last writes of a lost node, if it was the file's only writer until then.

        A table that several jobs share is often in the working directory, so nothing is assumed
        there.
        """
        tally = self._logs.get(path)
        if tally is None or path not in self._lagging:
            return
        self._lagging.discard(path)
        with contextlib.suppress(OSError):
            status = os.stat(path)
            was_alone = tally.base + tally.num_bytes == tally.end
            is_below = os.path.dirname(path) != os.getcwd()
            if was_alone and is_below and status.st_mtime <= tally.time_s + LAG_S:
                tally.end = status.st_size
                tally.num_bytes = status.st_size - tally.base

    def _encoded(self) -> bytes:
        time_s = max((tally.time_s for tally in list(self._logs.values())), default=0.0)
        return msgspec.json.encode(_Stored(time_s or unix_time(self._clock), dict(self._logs)))

    def _store(self) -> None:
        self._storage.write_tallies(self._encoded())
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
        """A step must not wait for the run's storage."""
        sync_at_s = 0.0
        is_synced = True
        while True:
            if self._is_due.wait(None if is_synced else SYNC_S):
                self._is_due.clear()
                self._share()
                is_synced = False
            if self._clock.monotonic() >= sync_at_s:
                self._storage.sync_tallies()
                sync_at_s = self._clock.monotonic() + SYNC_S
                is_synced = True
            if self._storage.is_in_bucket:
                self._clock.sleep(SYNC_S)

    def _share(self) -> None:
        with contextlib.suppress(OSError, UnbrokenError):
            self._storage.share_tallies(self._encoded())

    def _read(self, ranks: Iterable[int] | None) -> dict[int, dict[str, Tally]]:
        """Return the newest counts of these ranks, or of all. This node's copy misses no write."""
        newest: dict[int, _Stored] = {}
        for rank, data, is_private in self._storage.read_tallies(ranks):
            stored = next(decoded(data.partition(b"\n")[0], _Stored), None)
            if stored is not None and (rank not in newest or stored.time_s > newest[rank].time_s):
                newest[rank] = stored
                for tally in stored.logs.values() if is_private else ():
                    tally.time_s = 0.0
        return {rank: stored.logs for rank, stored in newest.items()}
