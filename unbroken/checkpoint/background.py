"""The queue of a `Store`'s background saves or copies. It finishes before Python exits."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable


class Background:
    """Runs jobs in order.

    The thread exists only while jobs are pending, so an idle queue never delays exit.
    """

    def __init__(self, name: str = "unbroken-store") -> None:
        self._name = name
        self._jobs: deque[tuple[Callable[[], None], bool]] = deque()
        self._num_awaited = 0
        self._changed = threading.Condition()
        self._is_running = False

    def submit(self, job: Callable[[], None], *, awaited: bool = True) -> None:
        """Queue a job, which must not raise. By default `join` waits only for `awaited` jobs."""
        with self._changed:
            self._jobs.append((job, awaited))
            self._num_awaited += awaited
            if not self._is_running:
                self._is_running = True
                threading.Thread(target=self._run, name=self._name, daemon=False).start()

    def join(self, timeout_s: float, *, awaited: bool = True) -> bool:
        """Wait for the awaited jobs, or for all jobs. Return False on timeout."""
        with self._changed:
            return self._changed.wait_for(
                lambda: not (self._num_awaited if awaited else self._is_running), timeout_s
            )

    def _run(self) -> None:
        while True:
            with self._changed:
                if not self._jobs:
                    self._is_running = False
                    self._changed.notify_all()
                    return
                job, awaited = self._jobs.popleft()
            try:
                job()
            except BaseException:
                # A job must not raise. If a bug makes it, this thread ends, and `join` must not
                # keep waiting for it.
                with self._changed:
                    self._is_running = False
                    self._num_awaited = 0
                    self._changed.notify_all()
                raise
            del job  # its staging memory must not be held by a waiting thread
            with self._changed:
                self._num_awaited -= awaited
                self._changed.notify_all()
