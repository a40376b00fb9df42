"""Read many ranges of packs quickly, from a folder or a bucket.

In a folder, the packs stay open, because opening one costs a dozen system calls and a request to
the server of a shared file system. In a bucket, reads start early and in parallel to hide its
latency, and nearby ranges share one request.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from typing import cast

from unbroken.core.ports import Tier
from unbroken.store.tiers.traits import traits_of
from unbroken.store.tiers.wrapper import WrappedTier

Range = tuple[str, int, int]
"""An object's path, an offset and a length."""

BLOCK_BYTES = 8 << 20
"""The largest request, unless a single range is larger."""

_GAP_BYTES = 64 << 10
"""Read across a gap of up to this size to save a request."""

MAX_IDLE = 8
"""Reads move through the packs in order, so few need to stay open."""

ReadInto = Callable[[int, memoryview], int]
"""Fills a view from an offset of an object, and returns the number of bytes read.

That is fewer than the view holds at the end of the object. Raises as `Tier.read` does.
"""


def reading(tier: Tier, path: str) -> AbstractContextManager[ReadInto]:
    """Open an object as a `ReadInto` function, which several threads may call.

    This uses the tier's `reading` method if it has one, and otherwise copies from `read`.
    """
    if hasattr(tier, "reading"):
        return cast("AbstractContextManager[ReadInto]", tier.reading(path))

    def read_into(offset: int, view: memoryview) -> int:
        data = tier.read(path, offset, len(view))
        view[: len(data)] = data
        return len(data)

    return nullcontext(read_into)


@contextmanager
def foreseen(tier: Tier, ranges: Iterable[Range]) -> Iterator[Tier]:
    """Yield a tier that prefetches `ranges`, or keeps files open, or else `tier` itself.

    Read each range, in about this order.

    Holds `traits.reads_at_once` + 1 blocks in memory. An error is raised when its range is read.
    """
    if hasattr(tier, "reading"):
        with closing(KeptOpen(tier)) as kept:
            yield kept
        return
    if traits_of(tier).reads_at_once < 2:
        yield tier
        return
    early = _Early(tier, ranges)
    try:
        yield early
    finally:
        early.stop()


class KeptOpen(WrappedTier):
    """A tier whose `reading` reuses open objects until `close`. Thread-safe."""

    def __init__(self, tier: Tier) -> None:
        super().__init__(tier)
        self._lock = threading.Lock()
        self._open: dict[str, tuple[ReadInto, ExitStack]] = {}
        self._users: Counter[str] = Counter()
        self._max_idle = MAX_IDLE

    @contextmanager
    def reading(self, path: str) -> Iterator[ReadInto]:
        """Yield a function that reads the object into a buffer, and open the object if needed."""
        with self._lock:
            if path not in self._open:
                stack = ExitStack()
                self._open[path] = stack.enter_context(reading(self._tier, path)), stack
            # The last entry is the most recently used.
            read_into, _ = self._open[path] = self._open.pop(path)
            self._users[path] += 1
        try:
            yield read_into
        finally:
            with self._lock:
                self._users[path] -= 1
                self._close_idle()

    def close(self) -> None:
        """Close all objects. One that a thread is still reading is closed when it has finished."""
        with self._lock:
            self._max_idle = 0
            self._close_idle()

    def _close_idle(self) -> None:
        idle = [path for path in self._open if not self._users[path]]
        for path in idle[: max(0, len(idle) - self._max_idle)]:
            self._open.pop(path)[1].close()


class _Early(WrappedTier):
    """Answers reads of the announced `ranges` from blocks that threads have requested ahead."""

    def __init__(self, tier: Tier, ranges: Iterable[Range]) -> None:
        super().__init__(tier)
        self._at_once = self.traits.reads_at_once
        self._blocks: list[Range] = []
        self._block_of: dict[Range, int] = {}
        for one in dict.fromkeys(ranges):
            self._place(*one)
        self._left = Counter(self._block_of.values())
        self._coming: dict[int, Future[bytes]] = {}
        self._next = 0
        self._lock = threading.Lock()
        self._pool = ThreadPoolExecutor(self._at_once, thread_name_prefix="foreseen")

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        number = -1
        with self._lock:
            if length is not None and (path, offset, length) in self._block_of:
                number = self._block_of.pop((path, offset, length))
                self._begin(number + self._at_once)
                coming = self._coming[number]
                self._left[number] -= 1
                if not self._left[number]:
                    del self._coming[number]
        if number < 0 or length is None:
            return self._tier.read(path, offset, length)
        start = offset - self._blocks[number][1]
        return coming.result()[start : start + length]

    def stop(self) -> None:
        """Stop prefetching. Requests in flight finish, and later reads go to the tier directly."""
        with self._lock:
            self._block_of.clear()
            self._coming.clear()
        self._pool.shutdown(wait=False, cancel_futures=True)

    def _place(self, path: str, offset: int, length: int) -> None:
        """Add a range to the last block if it follows closely and fits. Otherwise start a block."""
        if self._blocks:
            same, start, size = self._blocks[-1]
            if (
                same == path
                and 0 <= offset - start - size <= _GAP_BYTES
                and offset + length - start <= BLOCK_BYTES
            ):
                self._blocks[-1] = path, start, offset + length - start
                self._block_of[path, offset, length] = len(self._blocks) - 1
                return
        self._blocks.append((path, offset, length))
        self._block_of[path, offset, length] = len(self._blocks) - 1

    def _begin(self, end: int) -> None:
        """Request all blocks before `end` that have not been requested yet."""
        while self._next < min(end, len(self._blocks)):
            self._coming[self._next] = self._pool.submit(self._tier.read, *self._blocks[self._next])
            self._next += 1
