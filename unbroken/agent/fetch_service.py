"""Fetch pieces from other nodes' memory for this node's ranks during a restore.

A rank sends `Fetch`, and a thread downloads the pieces into a memory file (`fetched.py`). The reply
carries that file's descriptor, so a piece that eight ranks need is downloaded once.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass

from unbroken.agent.fetched import FetchedPieces
from unbroken.agent.server import Client, Server
from unbroken.core.errors import describe
from unbroken.core.limits import TASK_NEWS_S
from unbroken.core.ports import Clock
from unbroken.core.protocol import messages as m
from unbroken.snapshot.slot_table import SnapshotId


@dataclass
class _Request:
    client: Client
    pieces: FetchedPieces
    news_s: float
    reply: m.Fetched | None = None


class FetchService:
    """Fetches the pieces that this node's ranks need from other nodes' memory.

    Call its methods from the event loop. `say` writes one line of the agent's log.

    Attributes:
        pieces: What has been fetched for the restore in progress.
    """

    def __init__(self, server: Server, clock: Clock, say: Callable[[str], None]) -> None:
        self.pieces = FetchedPieces()
        self._server = server
        self._clock = clock
        self._say = say
        self._requests: list[_Request] = []

    def start(self, client: Client, message: m.Fetch, secret: bytes) -> None:
        """Begin to fetch. A later `turn` sends the reply."""
        request = _Request(client, self.pieces, self._clock.monotonic() + TASK_NEWS_S)
        arguments = request, message, secret
        threading.Thread(target=self._run, args=arguments, name="fetch", daemon=True).start()
        self._requests.append(request)

    def turn(self) -> None:
        """Answer the requests that have ended, and tell the other ranks to keep waiting."""
        requests, self._requests = self._requests, []
        for request in requests:
            client, reply = request.client, request.reply
            if self._server.worker(client.rank) is not client:  # it is gone
                continue
            if reply is not None:
                self._server.send(client, reply, [request.pieces.fd] if any(reply.pieces) else [])
                continue
            self._requests.append(request)
            if self._clock.monotonic() >= request.news_s:
                request.news_s = self._clock.monotonic() + TASK_NEWS_S
                self._server.send(client, m.Wait(text="fetching the state from other nodes"))

    def drop(self) -> None:
        """Free the memory, because the restore has ended or the job needs it."""
        self.pieces.is_dropped = True
        self.pieces = FetchedPieces()

    def _run(self, request: _Request, message: m.Fetch, secret: bytes) -> None:
        orders = [(piece, message.holders) for piece in message.pieces]
        try:
            snapshot = SnapshotId(*message.snapshot)
            found = request.pieces.fetch(secret, snapshot, orders, request.client.rank)
        except Exception as error:  # noqa: BLE001  the rank then reads from the holders itself
            self._say(f"cannot fetch for rank {request.client.rank}: {describe(error)}")
            found = []
        request.reply = m.Fetched(pieces=tuple(found))
        self._server.wake()
