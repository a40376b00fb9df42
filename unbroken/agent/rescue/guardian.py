"""Keep a node's step records on a node with replicas of its state, which can then stand in for it.

The nodes with the same state form a ring. Each sends its records to its *guardian*, and keeps those
of its *ward*. A node therefore sends one small request per rank and step, whatever the size of the
job.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future

import msgspec
from msgspec import Struct

from unbroken.agent.rescue.record_file import Record, RecordFile
from unbroken.core.limits import RESCUE_ANSWER_S
from unbroken.core.protocol.rescue_messages import Address, Pair
from unbroken.snapshot.signed_http import HttpClient, HttpServer, RemoteError, tls_context


class _Keep(Struct, tag="keep"):
    rank: int
    outline: bytes | None  # None if it has not changed
    step: bytes


class _Ping(Struct, tag="ping"):
    pass


class _AskLeftOut(Struct, tag="left_out"):
    pass


class WardQuestion:
    """Asks the ward, in a thread, for which of its ranks it has no donor.

    Attributes:
        is_alive: The ward's agent has answered.
        left_out: Its answer, or None if it is lost.
    """

    def __init__(self, client: HttpClient, wake: Callable[[], None]) -> None:
        self.is_alive = False
        self.left_out: Future[tuple[int, ...] | None] = Future()
        threading.Thread(
            target=self._ask, args=(client, wake), name="ask-ward", daemon=True
        ).start()

    def _ask(self, client: HttpClient, wake: Callable[[], None]) -> None:
        found = None
        with contextlib.suppress(OSError, RemoteError), contextlib.closing(client):
            client.post(msgspec.msgpack.encode(_Ping()))
            self.is_alive = True
            found = msgspec.msgpack.decode(
                client.post(msgspec.msgpack.encode(_AskLeftOut())), type=tuple[int, ...]
            )
        self.left_out.set_result(found)
        wake()


class Guardian:
    """Sends this node's step records to its guardian, and keeps those of its ward.

    `NodeRescue` calls its methods from the event loop, which `wake` wakes.

    Attributes:
        kept: The records of the ward's ranks.
        is_asked: This node's guardian waits for `tell`.
    """

    def __init__(self, host: str, secret: bytes, wake: Callable[[], None]) -> None:
        self.kept: dict[int, RecordFile] = {}
        self.is_asked = False
        self._secret = secret
        self._wake = wake
        self._pair: Pair | None = None
        self._outlines: dict[int, bytes] = {}
        self._changed = threading.Condition()
        self._unsent: dict[int, Record] = {}
        self._left_out: tuple[int, ...] | None = None
        self._is_closed = False
        self._server = HttpServer(host, secret, lambda: self._answer)

    @property
    def address(self) -> Address:
        return self._server.host, self._server.port

    @property
    def is_paired(self) -> bool:
        return self._pair is not None

    def pair(self, pair: Pair) -> None:
        """Join the ring."""
        self._pair = pair
        threading.Thread(
            target=self._send_records,
            args=(self._client(pair.guardian),),
            name="send-records",
            daemon=True,
        ).start()

    def forward(self, rank: int, record: Record) -> None:
        """Send a record in the background.

        It replaces an older one of the rank that is still waiting.
        """
        with self._changed:
            self._unsent[rank] = record
            self._changed.notify_all()

    def ask_ward(self) -> WardQuestion:
        """Begin a rescue on the ward, if it is alive and has not begun one."""
        assert self._pair is not None
        return WardQuestion(self._client(self._pair.ward), self._wake)

    def tell(self, left_out: Sequence[int] | None) -> None:
        """Name the ranks that the guardian must stand in for.

        With None, its question waits until they are known.
        """
        with self._changed:
            self._left_out = None if left_out is None else tuple(left_out)
            self.is_asked = self.is_asked and left_out is None
            self._changed.notify_all()

    def close(self) -> None:
        """Close the port, and forget the records."""
        self._server.close()
        with self._changed:
            self._is_closed = True
            for file in self.kept.values():
                file.close()
            self.kept = {}
            self._changed.notify_all()

    def _client(self, address: Address) -> HttpClient:
        return HttpClient(
            *address, self._secret, tls_context(is_server=False), lambda size_bytes: None
        )

    def _send_records(self, client: HttpClient) -> None:
        sent: dict[int, bytes] = {}
        with contextlib.closing(client):
            while (waiting := self._next_unsent()) is not None:
                rank, record = waiting
                outline = None if sent.pop(rank, None) == record.outline else record.outline
                # The guardian then lacks this step, and says so in a rescue.
                with contextlib.suppress(OSError, RemoteError):
                    client.post(msgspec.msgpack.encode(_Keep(rank, outline, record.step)))
                    sent[rank] = record.outline

    def _next_unsent(self) -> tuple[int, Record] | None:
        with self._changed:
            while not (self._unsent or self._is_closed):
                self._changed.wait(RESCUE_ANSWER_S)
            if self._is_closed:
                return None
            rank = next(iter(self._unsent))
            return rank, self._unsent.pop(rank)

    def _answer(self, request: bytes) -> tuple[Sequence[bytes], Callable[[], None]]:
        question = msgspec.msgpack.decode(request, type=_Keep | _Ping | _AskLeftOut)
        with self._changed:
            if self._is_closed:
                raise ConnectionError("the generation has ended")
            if isinstance(question, _Keep):
                self._keep(question)
            elif isinstance(question, _AskLeftOut):
                self._left_out = None
                self.is_asked = True
                self._wake()
                self._changed.wait_for(lambda: self._left_out is not None, 2 * RESCUE_ANSWER_S)
            return [msgspec.msgpack.encode(self._left_out or ())], lambda: None

    def _keep(self, keep: _Keep) -> None:
        if keep.outline is not None:
            self._outlines[keep.rank] = keep.outline
        if keep.rank not in self.kept:
            # A new dict, because the event loop iterates over it.
            self.kept = self.kept | {keep.rank: RecordFile.create(keep.rank)}
        self.kept[keep.rank].write(Record(self._outlines[keep.rank], keep.step))
