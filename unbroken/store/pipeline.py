"""Overlap producing and consuming items, such as hashing while the disk writes.

`ahead` produces them sequentially in one thread; `side_by_side` produces several in parallel.
"""

from __future__ import annotations

import os
import queue
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TypeVar

A = TypeVar("A")
T = TypeVar("T")

LOOK_S = 0.2
"""Interval at which a waiting thread checks that its peer is alive."""


STOP_S = 60.0
"""Wait for the item in progress when iteration ends."""


ONE_S = 3600.0
"""Timeout for one parallel item. The operations inside have shorter timeouts of their own."""


MAX_CPU_THREADS = 8
"""Several ranks share a host, and eight threads hash faster than its disks read."""


def cpu_threads() -> int:
    """Return the number of threads to use for hashing and encoding."""
    return min(MAX_CPU_THREADS, len(os.sched_getaffinity(0)))


class _Ended(Exception):
    """There are no more items."""


def ahead(items: Iterator[T], depth: int = 2) -> Iterator[T]:
    """Yield the items from a background thread that runs at most `depth` ahead. An error is raised at its item's position.

    The thread has the caller's priority and ends with the iteration, however that ends. Cost: 20 us per item.
    """
    waiting: queue.Queue[T | BaseException] = queue.Queue(depth)
    is_over = threading.Event()

    def put(item: T | BaseException) -> bool:
        """Queue an item. Returns False if the consumer has stopped."""
        while not is_over.is_set():
            try:
                waiting.put(item, timeout=LOOK_S)
                return True
            except queue.Full:
                continue
        return False

    def work() -> None:
        try:
            for item in items:
                if not put(item):
                    return
            put(_Ended())
        except BaseException as error:  # noqa: BLE001  it is raised in the thread that waits for the item
            put(error)

    thread = threading.Thread(target=work, name="ahead", daemon=True)
    thread.start()
    try:
        yield from _until_ended(waiting, thread)
    finally:
        is_over.set()
        thread.join(STOP_S)  # a daemon thread, so a hung read blocks nothing and its result is discarded


def side_by_side(items: Iterable[A], act: Callable[[A], T], num: int) -> Iterator[T]:
    """Yield `act(item)` in order, using `num` threads and running at most `num` ahead. With 1, run lazily in the caller.

    An error is raised at its item's position. On error or early exit, running items are awaited and the rest dropped.
    """
    if num <= 1:
        yield from map(act, items)
        return
    waiting: deque[Future[T]] = deque(maxlen=num)
    with ThreadPoolExecutor(num, thread_name_prefix="side by side") as pool:
        try:
            for item in items:
                if len(waiting) == num:
                    yield waiting.popleft().result(ONE_S)
                waiting.append(pool.submit(act, item))
            while waiting:
                yield waiting.popleft().result(ONE_S)
        finally:
            for future in waiting:
                future.cancel()


def _until_ended(waiting: queue.Queue[T | BaseException], thread: threading.Thread) -> Iterator[T]:
    while True:
        try:
            item = waiting.get(timeout=LOOK_S)
        except queue.Empty:
            if not thread.is_alive() and waiting.empty():
                raise RuntimeError("the thread that makes the items has gone") from None
            continue
        if isinstance(item, _Ended):
            return
        if isinstance(item, BaseException):
            raise item
        yield item
