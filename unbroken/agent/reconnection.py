"""Connect a follower to a coordinator in a thread, as the link may be down for minutes."""

from __future__ import annotations

import threading
from collections.abc import Callable

from unbroken.agent.network import FollowerSocket

PAUSE_S = 0.5


class PendingConnection:
    """Hands a connection from the thread that makes it to the follower's event loop.

    Attributes:
        is_over: The thread has ended. It calls `wake` then, unless it was cancelled.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self.is_over = False
        self._wake = wake
        self._connection: FollowerSocket | None = None
        self._is_cancelled = threading.Event()
        self._lock = threading.Lock()

    def take(self) -> FollowerSocket | None:
        """Return the new connection, once."""
        with self._lock:
            connection, self._connection = self._connection, None
        return connection

    def cancel(self) -> None:
        """Stop trying, and close a connection that was not taken."""
        self._is_cancelled.set()
        if (connection := self.take()) is not None:
            connection.close()

    def _announce(self) -> None:
        """Wake the event loop, or close the connection if it is no longer wanted."""
        if self._is_cancelled.is_set():
            self.cancel()
        else:
            self._wake()


class Reconnection(PendingConnection):
    """Tries to connect until the coordinator answers, its host refuses, or `cancel` is called.

    A follower creates one when its connection breaks. A refusal means that the coordinator has
    exited, and `take` then returns None although `is_over` is set.
    """

    def __init__(self, broken: FollowerSocket, wake: Callable[[], None]) -> None:
        super().__init__(wake)
        threading.Thread(target=self._try, args=(broken,), name="reconnect", daemon=True).start()

    def _try(self, broken: FollowerSocket) -> None:
        while self._connection is None and not self._is_cancelled.is_set():
            try:
                self._connection = broken.reopened()
            except ConnectionRefusedError:
                break
            except OSError:
                self._is_cancelled.wait(PAUSE_S)
        self.is_over = True
        self._announce()
