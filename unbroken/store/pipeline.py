"""Run hashing, encoding and I/O in several threads, with a bound on the work in progress."""

from __future__ import annotations

import contextlib
import functools
import os
import queue
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future
from typing import Any, TypeVar

from unbroken.compat.python import finished
from unbroken.core.host import cgroups
from unbroken.core.ports import environment

A = TypeVar("A")
T = TypeVar("T")

ONE_S = 3600.0
"""Timeout for one parallel item. The operations inside have shorter timeouts of their own."""

MAX_CPU_THREADS = 8
"""Several ranks share a host, and eight threads hash faster than its disks read."""

_WORTH_A_THREAD_BYTES = 1 << 20


def cpu_threads() -> int:
    """Return the number of threads to use for hashing and encoding."""
    return min(MAX_CPU_THREADS, len(os.sched_getaffinity(0)))


def rank_cores(num_ranks: int = 0) -> float:
    """Return one rank's share of its node's cores. `num_ranks` defaults to LOCAL_WORLD_SIZE.

    The rank may be pinned to its share already, so this divides the launcher's cores and not the
    rank's. A container, Slurm or `taskset` may limit the launcher's cores too.
    """
    given = environment("LOCAL_WORLD_SIZE")
    num_ranks = num_ranks or (int(given) if given.isdecimal() else 0) or 1
    own = shared = os.sched_getaffinity(0)
    with contextlib.suppress(OSError, ValueError):
        launcher = int(environment("UNBROKEN_LAUNCHER_PID") or os.getppid())
        shared = own | os.sched_getaffinity(launcher)
    return min(len(own), min(len(shared), cgroups.cpu_quota()) / num_ranks)


def rank_threads() -> int:
    """Return the number of threads for work that all ranks of a node do at once.

    Training on accelerators leaves most cores idle.
    """
    return max(1, min(MAX_CPU_THREADS, int(rank_cores())))


class Workers:
    """A pool of up to `num` threads, which run at the caller's priority.

    Leaving the `with` block waits for the jobs that were not cancelled.

    This class exists because ThreadPoolExecutor takes no jobs once the main thread has ended, but a
    `Store` finishes its last save after that.
    """

    def __init__(self, num: int, name: str) -> None:
        self._num = num
        self._name = name
        self._jobs: queue.SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None] = (
            queue.SimpleQueue()
        )
        self._threads: list[threading.Thread] = []

    def __enter__(self) -> Workers:
        return self

    def __exit__(self, *_: object) -> None:
        for _thread in self._threads:
            self._jobs.put(None)
        for thread in self._threads:
            # The garbage collector may close a generator in any thread.
            if thread is not threading.current_thread():
                thread.join(ONE_S)

    def submit(self, job: Callable[[], T]) -> Future[T]:
        """Queue a job. The caller bounds the number of waiting jobs."""
        if len(self._threads) < self._num:
            thread = threading.Thread(target=self._work, name=self._name, daemon=True)
            thread.start()
            self._threads.append(thread)
        future: Future[T] = Future()
        self._jobs.put((job, future))
        return future

    def _work(self) -> None:
        while (entry := self._jobs.get()) is not None:
            _run(*entry)
            del entry  # an idle thread must not keep a result's memory


def side_by_side(items: Iterable[A], act: Callable[[A], T], num: int) -> Generator[T, None, None]:
    """Yield `act(item)` in order, using `num` threads and running at most `num` ahead.

    With 1, run lazily in the caller.

    An error is raised at its item's position. On error or early exit, running items are awaited and
    the rest dropped.
    """
    if num <= 1:
        yield from map(act, items)
        return
    waiting: deque[Future[T]] = deque(maxlen=num)
    with Workers(num, "side by side") as workers:
        try:
            for item in items:
                if len(waiting) == num:
                    yield finished(waiting.popleft(), ONE_S).result()
                waiting.append(workers.submit(functools.partial(act, item)))
            while waiting:
                yield finished(waiting.popleft(), ONE_S).result()
        finally:
            for future in waiting:
                future.cancel()


def on_own_cores(
    items: Iterable[A], act: Callable[[A], T], size_bytes: Callable[[A], int]
) -> list[T]:
    """Return `act(item)` for all items, in any order.

    Large items run in `rank_threads` threads, which use this rank's share of the cores. Small items
    run in the calling thread, and only that thread advances `items`.
    """
    small: list[T] = []

    def large() -> Iterator[A]:
        for item in items:
            if size_bytes(item) >= _WORTH_A_THREAD_BYTES:
                yield item
            else:
                small.append(act(item))

    return list(side_by_side(large(), act, rank_threads())) + small


def _run(job: Callable[[], T], future: Future[T]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(job())
        except BaseException as error:  # noqa: BLE001
            # It is raised in the thread that asks for the result.
            future.set_exception(error)
