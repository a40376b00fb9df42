"""Write and read large files with O_DIRECT, bypassing the page cache, which allocates and copies
every page.

Writing 706 MB takes 0.53 s of CPU time through the cache and 0.37 s in aligned blocks, or less if
large parts are already aligned and need no copy. A verified load takes 0.83 s and 0.64 s. Pages
that are already in the cache are read from there.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
from collections.abc import Iterator

from unbroken.core.ports import Buffer
from unbroken.store.tiers.prefetch import ReadInto

BLOCK_BYTES = 8 << 20
"""Size of one write: enough for the device's full bandwidth, and small enough to keep as
a buffer.
"""

REFER_BYTES = 256 << 10
"""Parts of at least this size are written without a copy, if they are page-aligned in memory and in
the file.
"""

_libc = ctypes.CDLL(None)


class BlockWriter:
    """Writes a new file in large aligned blocks, with O_DIRECT if the file system supports it.

    The tail goes through the page cache.

    A large part is not copied, so it must not change until `finish`. Everything else is copied
    once.
    """

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._block = memoryview(mmap.mmap(-1, BLOCK_BYTES))
        # The block's bytes up to `_start` are queued already, and those up to `_filled` are in use.
        self._start = self._filled = 0
        self._queue: list[memoryview] = []
        self._queued = self._size = 0
        self._may_be_direct = True

    @property
    def is_direct(self) -> bool:
        """True if all writes so far have bypassed the page cache."""
        return self._may_be_direct

    def add(self, part: Buffer) -> None:
        """Append."""
        view = memoryview(part).cast("B")
        view = view[self._refer(view) :]
        while len(view):
            count = min(len(view), BLOCK_BYTES - self._filled)
            self._block[self._filled : self._filled + count] = view[:count]
            self._filled += count
            view = view[count:]
            if self._filled == BLOCK_BYTES:
                self._flush(direct=self._may_be_direct)

    def finish(self) -> int:
        """Write the remainder and return the file's size. The file is not durable yet."""
        self._flush(direct=False)
        self._block.release()
        return self._size

    def _refer(self, view: memoryview) -> int:
        """Queue the whole pages of a large part without copying, and return their size."""
        if (
            len(view) < REFER_BYTES
            or (self._queued + self._filled - self._start) % mmap.PAGESIZE
            or _address(view) % mmap.PAGESIZE
        ):
            return 0
        whole = len(view) // mmap.PAGESIZE * mmap.PAGESIZE
        self._close_block()
        self._put(view[:whole])
        if self._queued >= BLOCK_BYTES:
            self._flush(direct=self._may_be_direct)
        return whole

    def _close_block(self) -> None:
        if self._filled > self._start:
            self._put(self._block[self._start : self._filled])
            self._start = self._filled

    def _put(self, view: memoryview) -> None:
        self._queue.append(view)
        self._queued += len(view)

    def _flush(self, *, direct: bool) -> None:
        """Write the queue. O_DIRECT needs aligned offsets, so an uneven short write ends it."""
        self._close_block()
        done = 0
        while done < self._queued:
            direct = self._use_direct(direct and done % mmap.PAGESIZE == 0)
            try:
                count = os.writev(self._fd, self._queue)
            except OSError as error:
                if not direct or error.errno != errno.EINVAL:
                    raise
                # Some file systems accept the flag and refuse the write.
                self._may_be_direct = direct = False
                continue
            done += count
            self._queue = _without(self._queue, count)
        self._size += self._queued
        self._queue = []
        self._queued = 0
        self._start = 0
        self._filled = 0

    def _use_direct(self, wanted: bool) -> bool:
        """Set or clear O_DIRECT. Returns True if it is set."""
        flags = fcntl.fcntl(self._fd, fcntl.F_GETFL)
        if bool(flags & os.O_DIRECT) != wanted:
            with contextlib.suppress(OSError):  # tmpfs and others do without
                fcntl.fcntl(self._fd, fcntl.F_SETFL, flags ^ os.O_DIRECT)
                return wanted
            self._may_be_direct = False
            return False
        return wanted


@contextlib.contextmanager
def past_cache(fd: int) -> Iterator[ReadInto]:
    """Yield a function that reads whole pages with O_DIRECT.

    It returns 0 if the caller should use an ordinary read instead.

    That is the case if O_DIRECT is unavailable, the pages are cached, or other workers on this host
    would benefit from caching them.
    """
    try:
        direct = os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_DIRECT | os.O_CLOEXEC)
    except OSError:  # tmpfs and others do without
        yield lambda offset, view: 0
        return

    def read_into(offset: int, view: memoryview) -> int:
        whole = len(view) // mmap.PAGESIZE * mmap.PAGESIZE
        if (
            whole < REFER_BYTES
            or offset % mmap.PAGESIZE
            or _address(view) % mmap.PAGESIZE
            or _is_shared()
        ):
            return 0
        if _is_cached(fd, offset, whole):
            return 0
        with contextlib.suppress(OSError):  # fall back to a normal read, which reports the error
            return os.preadv(direct, [view[:whole]], offset)
        return 0

    try:
        yield read_into
    finally:
        os.close(direct)


def _is_shared() -> bool:
    """Return True if the launcher runs several workers on this host."""
    return os.environ.get("LOCAL_WORLD_SIZE", "1") != "1"


def _is_cached(fd: int, offset: int, size: int) -> bool:
    """Return True if these whole pages of a file are all in the page cache. Nothing is read."""
    import numpy as np

    resident = np.zeros(size // mmap.PAGESIZE, np.uint8)
    with (
        contextlib.suppress(OSError, ValueError),
        mmap.mmap(fd, size, offset=offset, access=mmap.ACCESS_READ) as pages,
    ):
        _libc.mincore(
            ctypes.c_void_p(_address(memoryview(pages))),
            ctypes.c_size_t(size),
            ctypes.c_void_p(_address(resident.data)),
        )
    return bool((resident & 1).all())


def _address(view: memoryview) -> int:
    """Return the view's memory address."""
    # numpy is imported late, because the health monitor loads this module and has a memory budget.
    import numpy as np

    return int(np.frombuffer(view, np.uint8).__array_interface__["data"][0])


def _without(views: list[memoryview], count: int) -> list[memoryview]:
    """The views without their first `count` bytes."""
    rest = []
    for view in views:
        skipped = min(count, len(view))
        count -= skipped
        if skipped < len(view):
            rest.append(view[skipped:])
    return rest
