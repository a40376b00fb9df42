"""Read snapshots from the memory of other nodes' agents.

The connections use CurveZMQ with the coordinator's secret (`agent.network`), so each message is encrypted and authenticated. The server
checks a piece against the checksum from its capture before it sends any of it. The training process group is not used, because it is
broken exactly when recovery needs it.
"""

from __future__ import annotations

import contextlib
import itertools
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from typing import Any, cast

import msgspec
import zmq
from msgspec import Struct

from unbroken.agent.memory_source import Entry, Key, MemorySource, name_of
from unbroken.agent.network import connect, listen, new_socket
from unbroken.agent.slot_table import SnapshotId
from unbroken.core.errors import Damaged, Unreadable, describe
from unbroken.core.limits import REPLY_TIMEOUT_S
from unbroken.core.messages import SnapshotPart
from unbroken.core.ownership import Layout
from unbroken.core.ports import Buffer

BLOCK_BYTES = 4 << 20
"""Larger pieces are read in several requests."""

MAX_REQUEST_BYTES = 16 << 20
MAX_READ_BYTES = 72 << 20
MAX_READERS = 256
"""The server remembers which pieces it has verified for this many connections."""

_monitors = itertools.count()


class _GetLayout(Struct, tag="layout"):
    names_digest: str


class _GetEntries(Struct, tag="entries"):
    rank: int | None


class _Read(Struct, tag="read"):
    keys: Sequence[Key]
    start: int = 0
    end: int = sys.maxsize


_Question = _GetLayout | _GetEntries | _Read
_Request = tuple[SnapshotId, int, _Question]
"""The snapshot, the first rank of its part, and the question. The reply has two frames: an error text and the answer."""


class SnapshotServer:
    """Serves this node's snapshots from a thread, read-only. `find` returns the part of a snapshot that starts with a rank."""

    def __init__(self, host: str, secret: bytes, find: Callable[[SnapshotId, int], MemorySource]) -> None:
        self._find = find
        self._context = zmq.Context()  # with its own I/O thread, so that bulk data does not delay the coordinator's heartbeats
        self._socket = new_socket(self._context, zmq.ROUTER)
        self._socket.maxmsgsize = MAX_REQUEST_BYTES
        self._socket.sndhwm = self._socket.rcvhwm = 16
        self.host, self.port = listen(self._socket, host, secret)
        self._verified: Callable[..., set[Key]] = lru_cache(MAX_READERS)(lambda *reader: set())
        threading.Thread(target=self._serve, name="snapshot-server", daemon=True).start()

    def close(self) -> None:
        """Stop the thread and close the port."""
        self._context.term()

    def _serve(self) -> None:
        try:
            while True:
                reader, *frames = self._socket.recv_multipart()
                try:
                    reply = [b"", self._answer(reader, *msgspec.msgpack.decode(frames[-1], type=_Request))]
                except Exception as error:  # noqa: BLE001  no request may end the server
                    reply = [describe(error).encode(errors="replace"), b""]
                self._socket.send_multipart([reader, *reply], copy=False)
        except zmq.ContextTerminated:
            self._socket.close()

    def _answer(self, reader: bytes, snapshot: SnapshotId, rank: int, question: _Question) -> Buffer:
        source = self._find(snapshot, rank)
        if isinstance(question, _GetLayout):
            layout = source.layout()
            return msgspec.msgpack.encode(layout._replace(names=()) if layout.names_digest == question.names_digest else layout)
        if isinstance(question, _GetEntries):
            return msgspec.msgpack.encode(source.entries(question.rank))
        data = bytearray()
        for key in question.keys:
            view = source.read(key, question.start, question.end, self._verified(reader, snapshot, rank))
            if len(data) + len(view) > MAX_READ_BYTES:
                raise ValueError(f"one request may read at most {MAX_READ_BYTES} bytes")
            data += view
        if not source.is_intact():
            raise Damaged(name_of(source.ranks), "was overwritten")
        return data


class PeerSource:
    """A `Source` in another agent's memory. It connects on demand. An address that has failed is not tried again."""

    def __init__(self, context: zmq.Context[Any], secret: bytes, snapshot: SnapshotId, part: SnapshotPart) -> None:
        self.ranks = part.ranks
        self._context, self._secret, self._snapshot, self._part = context, secret, snapshot, part
        self._sockets: list[Any] = []
        self._hosts = [host for host in dict.fromkeys((part.faster_host, part.host)) if host]

    def layout(self, like: Layout | None = None) -> Layout:
        found = msgspec.msgpack.decode(self._ask(_GetLayout(like.names_digest if like else "")), type=Layout)
        self.close()  # every peer is asked for its layout, but few for data
        return found._replace(names=like.names) if like and found.boxes and not found.names else found

    def entries(self, rank: int | None = None) -> list[Entry]:
        return msgspec.msgpack.decode(self._ask(_GetEntries(rank)), type=list[Entry])

    def read(self, key: Key, start: int = 0, end: int = sys.maxsize) -> Buffer:
        data = bytearray()
        for at in range(start, end, BLOCK_BYTES):
            block = self._ask(_Read([key], at, min(end, at + BLOCK_BYTES)))
            data += block
            if len(block) < BLOCK_BYTES:
                break
        return data

    def read_many(self, keys: Sequence[Key]) -> bytes:
        """Return the bytes of several boxes, one after another, with one request of at most MAX_READ_BYTES."""
        return self._ask(_Read(keys))

    def close(self) -> None:
        """Close the connection."""
        if self._sockets:
            self._sockets[0].disable_monitor()
        while self._sockets:
            self._sockets.pop().close(linger=0)

    def _connect(self) -> None:
        socket = new_socket(self._context, zmq.DEALER)
        ended = zmq.EVENT_CLOSED | zmq.EVENT_DISCONNECTED
        self._sockets = [socket, socket.get_monitor_socket(ended, f"inproc://monitor-{next(_monitors)}")]
        connect(socket, self._hosts[0], self._part.port, self._secret)

    def _ask(self, question: _Question) -> bytes:
        name = f"{name_of(self.ranks)} at {self._part.host}:{self._part.port}"
        while self._hosts:
            with contextlib.suppress(zmq.ZMQError):
                if not self._sockets:
                    self._connect()
                self._sockets[0].send(msgspec.msgpack.encode((self._snapshot, self.ranks[0], question)), zmq.NOBLOCK)
                if self._sockets[0] in zmq.select(self._sockets, [], [], REPLY_TIMEOUT_S)[0]:
                    error, answer = self._sockets[0].recv_multipart()
                    if error:
                        raise Damaged(name, error.decode(errors="replace"))
                    return cast(bytes, answer)
            del self._hosts[0]
            self.close()
        raise Unreadable(name, "its agent cannot be reached. If that node is up, allow TCP between the nodes in the firewall")


@contextlib.contextmanager
def peer_sources(secret: bytes, snapshot: SnapshotId, parts: Sequence[SnapshotPart]) -> Iterator[list[PeerSource]]:
    """Yield a source for each part. No thread or socket remains afterwards, so a worker can fork safely."""
    with zmq.Context() as context, contextlib.ExitStack() as stack:
        yield [stack.enter_context(contextlib.closing(PeerSource(context, secret, snapshot, part))) for part in parts]
