"""Reconnect a follower to its coordinator in a thread, as the link may be down for minutes."""

from __future__ import annotations

import threading
from collections.abc import Callable

from unbroken.agent.network import FollowerSocket

PAUSE_S = 0.5


class Reconnection:
    """Tries to connect until the coordinator answers, its host refuses, or `cancel` is called.

    A follower creates one when its connection breaks. A refusal means that the coordinator has
    exited.

    Attributes:
        is_over: `take` has the result. `wake` is called when this is set.
    """

    def __init__(self, broken: FollowerSocket, wake: Callable[[], None]) -> None:
        self.is_over = False
        self._reopened: FollowerSocket | None = None
        self._is_cancelled = threading.Event()
        self._lock = threading.Lock()
        threading.Thread(
            target=self._try, args=(broken, wake), name="reconnect", daemon=True
        ).start()

    def take(self) -> FollowerSocket | None:
        """Return the new connection, once. None if the coordinator has exited."""
        with self._lock:
            reopened, self._reopened = self._reopened, None
        return reopened

    def cancel(self) -> None:
        """Stop trying, and close a connection that was not taken."""
        self._is_cancelled.set()
        if (reopened := self.take()) is not None:
            reopened.close()

    def _try(self, broken: FollowerSocket, wake: Callable[[], None]) -> None:
        while self._reopened is None and not self._is_cancelled.is_set():
            try:
                self._reopened = broken.reopened()
            except ConnectionRefusedError:
                break
            except OSError:
                self._is_cancelled.wait(PAUSE_S)
        if self._is_cancelled.is_set():
            self.cancel()
        else:
            self.is_over = True
            wake()
