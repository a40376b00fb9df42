"""JSON lines: one object per step, `{"step":12,"loss":0.25,...,"samples":64}`, in a file that grows
by whole lines.

NaN and infinities stand as `NaN`, `Infinity` and `-Infinity`, as Python's json writes and reads
them. A reader that comes while lines are written may find the last one without its end.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import shutil
import stat
from collections.abc import Sequence
from typing import Any

from unbroken.core.errors import Damaged, Refused
from unbroken.core.host.os import sync_directory, try_lock, unlock
from unbroken.core.ports import SystemNonces
from unbroken.loggers.rows import Row
from unbroken.loggers.sink import RunInfo

_BLOCK_BYTES = 1 << 16
_MAX_LINE_BYTES = 1 << 20
_MAX_OWNER_CHARS = 1 << 10


class JsonLines:
    """A sink that appends to `path`, or to `RunInfo.file` in the run folder if `path` is "".

    Its last complete line gives the last step held.

    A file elsewhere may belong to another run, so `FILE.run` beside it, the *mark*, records the
    owner. Other owners' files are never truncated.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._fd = -1

    def open(self, run: RunInfo) -> int:
        path = self._path or run.file
        if self._path:
            os.makedirs(os.path.dirname(path), exist_ok=True)
        self._fd = _opened(path, follow=bool(self._path))
        is_locked = try_lock(self._fd, required=False)
        if not is_locked and run.has_lease and (not self._path or _is_marked(path, run.tracker_id)):
            is_locked = self._take_over(os.path.realpath(path))
        if not is_locked:
            raise Refused(
                f"{path}: another process writes it: end that one first, or log to another file"
            )
        if self._path:
            self._claim(path, run.tracker_id)
        return self._cut(path, run.step)

    def write(self, rows: Sequence[Row]) -> None:
        data = b"".join(
            json.dumps({"step": row.step, **row.values}, separators=(",", ":")).encode() + b"\n"
            for row in rows
        )
        while data:
            data = data[os.write(self._fd, data) :]
        os.fsync(self._fd)

    def close(self) -> None:
        if self._fd >= 0:
            unlock(self._fd)  # forked loader workers may still hold the descriptor
            os.close(self._fd)
            self._fd = -1

    def _take_over(self, path: str) -> bool:
        """Replace the file with a copy, and lock that.

        This is needed because a file server keeps a dead host's lock. If the earlier writer was
        only frozen, it goes on writing to the old file.
        """
        folder, name = os.path.split(path)
        copy = os.path.join(folder, f".{name}.{SystemNonces().nonce()}")
        try:
            shutil.copy(path, copy)
            os.replace(copy, path)
        finally:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(copy)
        self.close()
        self._fd = _opened(path, follow=False)
        return try_lock(self._fd, required=False)

    def _claim(self, path: str, owner: str) -> None:
        """Claim an empty file for this run.

        Raises Refused if the file has content that is not known to be this run's.
        """
        if _is_marked(path, owner):
            return
        if os.fstat(self._fd).st_size:
            raise Refused(
                f"{path}: holds lines from another run or branch: log to another file, or move it "
                "away"
            )
        with open(f"{path}.run", "w", encoding="utf-8") as file:
            file.write(owner)
            file.flush()
            os.fsync(file.fileno())
        # Before the first row: a file without its mark counts as somebody else's.
        sync_directory(os.path.dirname(path))

    def _cut(self, path: str, newest: int) -> int:
        """Truncate a torn last line and steps after `newest`. Returns the last remaining step."""
        size_bytes = os.fstat(self._fd).st_size
        end = self._line_end(path, size_bytes)
        step = 0
        while end:
            begin = self._line_end(path, end - 1)
            step = _step_of(os.pread(self._fd, end - begin, begin), path)
            if step <= newest:
                break
            end, step = begin, 0
        if end != size_bytes:
            os.ftruncate(self._fd, end)
        return step

    def _line_end(self, path: str, before: int) -> int:
        """Return the end of the last complete line before this offset, or 0."""
        block_end = before
        while block_end:
            begin = max(0, block_end - _BLOCK_BYTES)
            found = os.pread(self._fd, block_end - begin, begin).rfind(b"\n")
            if found >= 0:
                return begin + found + 1
            if before - begin > _MAX_LINE_BYTES:
                raise _foreign(path, "a line is longer than a row can be")
            block_end = begin
        return 0


def _is_marked(path: str, owner: str) -> bool:
    try:
        with open(f"{path}.run", encoding="utf-8", errors="replace") as file:
            return file.read(_MAX_OWNER_CHARS) == owner
    except FileNotFoundError:
        return False


def _opened(path: str, *, follow: bool) -> int:
    """Open or create the file.

    Symbolic links are followed only in a path that the user gave, never inside the run folder.
    """
    flags = (
        os.O_RDWR
        | os.O_CREAT
        | os.O_APPEND
        | os.O_CLOEXEC
        | os.O_NONBLOCK
        | (0 if follow else os.O_NOFOLLOW)
    )
    try:
        fd = os.open(path, flags, 0o666)
    except OSError as error:
        if error.errno in (errno.ELOOP, errno.EISDIR, errno.ENXIO):
            raise _not_a_file(path) from error
        raise
    if not stat.S_ISREG(os.fstat(fd).st_mode):
        os.close(fd)
        raise _not_a_file(path)
    return fd


def _not_a_file(path: str) -> Refused:
    return Refused(
        f"{path}: not a regular file. Metrics are never written to a link, folder or device: move "
        "it away"
    )


def _step_of(line: bytes, path: str) -> int:
    try:
        row: Any = json.loads(line)
        step = row["step"]
        if isinstance(step, int) and step > 0:
            return step
    except (ValueError, KeyError, TypeError, RecursionError):
        pass
    raise _foreign(path, f"its last line {line[:80]!r} is not the row of a step")


def _foreign(path: str, reason: str) -> Damaged:
    return Damaged(
        path, f"{reason}: move the file away, and all rows are written again from the journals"
    )
