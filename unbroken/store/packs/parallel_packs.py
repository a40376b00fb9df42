"""Write several packs at once, one thread each, for a large checkpoint.

The packs get the same chunks as if `write_packs` wrote them one after another.

A chunk that is a view of the state costs no memory while it waits, so the producer can run whole
packs ahead of the storage.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from unbroken.core.errors import Transient
from unbroken.store.packs.packs import Chunk, in_packs
from unbroken.store.pipeline import ONE_S, Workers

PACKS_AT_ONCE = 8
"""Each open pack needs a buffer of 8 MiB in a folder, or up to 56 MiB in a bucket."""

_LEAST_HELD_BYTES = 16 << 20
_MOST_HELD_BYTES = 1 << 30


class _Aborted(Exception):
    """Ends a pack's chunks so that the tier discards it."""


def write_in_parallel(
    chunks: Iterable[Chunk],
    new_path: Callable[[], str],
    write: Callable[[str, Iterator[Chunk]], None],
    size_bytes: int,
) -> None:
    """Call `write(path, chunks)` for each pack, in up to PACKS_AT_ONCE threads.

    No call is running when this returns or raises.

    Waiting chunks with memory of their own take at most a sixteenth of `size_bytes`, within 16 MiB
    and 1 GiB. After a Transient error the other open packs are completed, so that a second attempt
    need not write them again.
    """
    queues = _Queues(min(max(_LEAST_HELD_BYTES, size_bytes // 16), _MOST_HELD_BYTES))
    with Workers(PACKS_AT_ONCE, "pack writer") as workers:
        try:
            for group in in_packs(chunks):
                if (queue := queues.open()) is None:
                    break
                workers.submit(partial(queues.drain, queue, partial(write, new_path())))
                if not queues.fill(queue, group):
                    break
        except BaseException as error:  # noqa: BLE001  raised below, when the threads have ended
            queues.fail(error)
    if queues.error is not None:
        raise queues.error
    if queues.num_open:
        raise TimeoutError(f"{queues.num_open} packs were not written within {ONE_S:g} s")


class _Queues:
    """One queue of chunks for each open pack. None ends a queue."""

    def __init__(self, limit_bytes: int) -> None:
        self.error: BaseException | None = None
        self.num_open = 0
        self._limit_bytes = limit_bytes
        self._held_bytes = 0
        self._changed = threading.Condition()

    def open(self) -> deque[Chunk | None] | None:
        """Wait for a free thread, and return its queue. Returns None after an error."""
        with self._changed:
            self._wait(lambda: self.num_open < PACKS_AT_ONCE or self.error is not None)
            if self.error is not None:
                return None
            self.num_open += 1
            return deque()

    def fill(self, queue: deque[Chunk | None], chunks: Iterable[Chunk]) -> bool:
        """Queue a pack's chunks.

        After an error in any pack, end this one early and return False.
        """
        try:
            for chunk in chunks:
                with self._changed:
                    queue.append(chunk)
                    self._held_bytes += chunk.held_bytes
                    self._changed.notify_all()
                    self._wait(
                        lambda: self._held_bytes < self._limit_bytes or self.error is not None
                    )
                    if self.error is not None:
                        return False
        except BaseException as error:  # noqa: BLE001
            # Recorded before the queue ends, so that the pack is discarded.
            self.fail(error)
            return False
        finally:
            with self._changed:
                queue.append(None)
                self._changed.notify_all()
        return True

    def drain(self, queue: deque[Chunk | None], write: Callable[[Iterator[Chunk]], None]) -> None:
        """Write one pack. Runs in its own thread."""
        try:
            write(iter(partial(self._take, queue), None))
        except BaseException as error:  # noqa: BLE001  the producer raises it
            self.fail(error)
        with self._changed:
            self.num_open -= 1
            self._changed.notify_all()

    def fail(self, error: BaseException) -> None:
        """Record an error.

        The first error that is not Transient is kept, because it rules out a second attempt.
        """
        with self._changed:
            if not self._is_aborted:
                self.error = error
            self._changed.notify_all()

    @property
    def _is_aborted(self) -> bool:
        return self.error is not None and not isinstance(self.error, Transient)

    def _take(self, queue: deque[Chunk | None]) -> Chunk | None:
        with self._changed:
            self._wait(lambda: bool(queue) or self._is_aborted)
            if self._is_aborted:
                raise _Aborted
            chunk = queue.popleft()
            if chunk is not None and chunk.held_bytes:
                self._held_bytes -= chunk.held_bytes
                self._changed.notify_all()
            return chunk

    def _wait(self, condition: Callable[[], bool]) -> None:
        if not self._changed.wait_for(condition, ONE_S):
            raise TimeoutError(f"writing a pack made no progress for {ONE_S:g} s")
