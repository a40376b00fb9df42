"""Keep packs open while a checkpoint is read from them chunk by chunk.

Opening a file costs a dozen system calls, and a request to the server of a shared file system.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from unbroken.core.ports import Tier
from unbroken.store.tiers.into import ReadInto, reading
from unbroken.store.tiers.wrapper import WrappedTier

MAX_IDLE = 8
"""Reads move through the packs in order, so few need to stay open."""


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
