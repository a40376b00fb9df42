"""Read snapshots from the memory of other nodes' agents, over `snapshot.signed_http`.

The server sends whole pieces straight from the slot, and they are hashed only on arrival. A part of
a piece has no checksum, so the server checks the piece first. The training process group is not
used, because it is broken exactly when recovery needs it.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import queue
import ssl
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TypeVar

import msgspec
import numpy as np
from msgspec import Struct

from unbroken.core.errors import Damaged, Unreadable
from unbroken.core.host.hosts import node_timeout_s
from unbroken.core.ports import Buffer, SystemClock
from unbroken.core.protocol.messages import SnapshotPart
from unbroken.core.tensors.ownership import Layout
from unbroken.snapshot.memory_source import Entry, Key, MemorySource, name_of
from unbroken.snapshot.signed_http import HttpClient, HttpServer, RemoteError, tls_context
from unbroken.snapshot.slot_table import SnapshotId
from unbroken.store.pipeline import side_by_side

MAX_READ_BYTES = 72 << 20
"""The limit for a request with several boxes, which the server may have to assemble in
its memory.
"""

BATCH_BYTES = 16 << 20
"""`read_all` joins pieces into requests of about this size, which makes the cost of a request
negligible.
"""

NUM_STREAMS = 4
"""The connections of `read_all`.

One is limited by a core at each end, and the ends take turns to hash.
"""

_MAX_BATCH_PIECES = 1000  # keeps a request within its size limit

_OUTAGE = (errno.EHOSTUNREACH, errno.ENETUNREACH)
"""A link that is down gives these at once.

The last address is tried again for as long as a silent node would be waited for.
"""

_clock = SystemClock()

T = TypeVar("T")


class _GetLayout(Struct, tag="layout"):
    names_digest: str


class _GetEntries(Struct, tag="entries"):
    rank: int | None


class _Read(Struct, tag="read"):
    keys: Sequence[Key]
    start: int = 0
    end: int = sys.maxsize


class _Pull(Struct, tag="pull"):
    keys: Sequence[Key]


_Question = _GetLayout | _GetEntries | _Read | _Pull
_Request = tuple[SnapshotId, int, _Question]
"""The snapshot, the first rank of its part, and the question."""


class SnapshotServer(HttpServer):
    """Serves this node's snapshots, read-only.

    `find` returns the part of a snapshot that starts with a rank.
    """

    def __init__(
        self, host: str, secret: bytes, find: Callable[[SnapshotId, int], MemorySource]
    ) -> None:
        self._find = find
        super().__init__(host, secret, lambda: partial(self._answer, defaultdict(set)))

    def _answer(
        self, verified: dict[object, set[Key]], request: bytes
    ) -> tuple[Sequence[bytes | memoryview], Callable[[], None] | None]:
        """`verified` holds the pieces that were checked for this connection."""
        snapshot, rank, question = msgspec.msgpack.decode(request, type=_Request)
        source = self._find(snapshot, rank)
        if isinstance(question, _GetLayout):
            layout = source.layout()
            layout = (
                layout._replace(names=())
                if layout.names_digest == question.names_digest
                else layout
            )
            return [msgspec.msgpack.encode(layout)], lambda: None
        if isinstance(question, _GetEntries):
            return [msgspec.msgpack.encode(source.entries(question.rank))], lambda: None
        if isinstance(question, _Pull):
            return [source.staged[key].data for key in question.keys], None
        views, size_bytes = [], 0
        for key in question.keys:
            views.append(source.read(key, question.start, question.end, verified[snapshot, rank]))
            size_bytes += len(views[-1])
            if len(views) > 1 and size_bytes > MAX_READ_BYTES:
                raise ValueError(f"one request may read at most {MAX_READ_BYTES} bytes")
        return views, partial(_require_intact, source)


def _require_intact(source: MemorySource) -> None:
    if not source.is_intact():
        raise Damaged(name_of(source.ranks), "was overwritten")


class PeerSource:
    """A `Source` in another agent's memory.

    It connects on demand. An address that has failed is not tried again.
    """

    def __init__(
        self,
        secret: bytes,
        snapshot: SnapshotId,
        part: SnapshotPart,
        tls: ssl.SSLContext | None,
        pace: Callable[[int], None],
    ) -> None:
        self.ranks = part.ranks
        self.layout_id = part.layout_id
        self._another = partial(PeerSource, secret, snapshot, part, tls, pace)
        self._snapshot = snapshot
        self._part = part
        hosts = filter(None, dict.fromkeys((part.faster_host, part.host)))
        self._clients = [HttpClient(host, part.port, secret, tls, pace) for host in hosts]
        self._cause = "it has no address"

    def layout(self, like: Layout | None = None) -> Layout:
        found = msgspec.msgpack.decode(
            self._ask(_GetLayout(like.names_digest if like else "")), type=Layout
        )
        self.close()  # every peer is asked for its layout, but few for data
        return (
            found._replace(names=like.names) if like and found.boxes and not found.names else found
        )

    def entries(self, rank: int | None = None) -> list[Entry]:
        return msgspec.msgpack.decode(self._ask(_GetEntries(rank)), type=list[Entry])

    def read(self, key: Key, start: int = 0, end: int = sys.maxsize) -> Buffer:
        return self._ask(_Read([key], start, end))

    def read_many(self, keys: Sequence[Key]) -> Buffer:
        """Return the bytes of several boxes, one after another, with one request of at most
        MAX_READ_BYTES.
        """
        return self._ask(_Read(keys))

    def read_all(self, entries: Sequence[Entry]) -> Iterator[memoryview]:
        def read(stream: PeerSource, batch: Sequence[Entry]) -> list[memoryview]:
            # NumPy asks for huge pages and does not clear them.
            place = np.empty(sum(entry.size_bytes for entry in batch), np.uint8).data
            return stream._fetch(batch, place, is_urgent=True)

        return self._in_streams(_batches(entries), read)

    def pull(self, entries: Sequence[Entry], target: memoryview) -> Iterator[memoryview]:
        """Like `read_all`, but into `target` and with low priority."""
        batches = list(_batches(entries))
        ends = itertools.accumulate(
            (sum(entry.size_bytes for entry in batch) for batch in batches), initial=0
        )
        places = [target[start:end] for start, end in itertools.pairwise(ends)]

        def pull(stream: PeerSource, task: tuple[Sequence[Entry], memoryview]) -> list[memoryview]:
            return stream._fetch(*task, is_urgent=False)

        return self._in_streams(zip(batches, places, strict=True), pull)

    def close(self) -> None:
        """Close the connection."""
        for client in self._clients:
            client.close()

    def _fetch(
        self, batch: Sequence[Entry], place: memoryview, *, is_urgent: bool
    ) -> list[memoryview]:
        self._ask(_Pull([entry.key for entry in batch]), place, is_urgent=is_urgent)
        views = _split(place, batch)
        for entry, data in zip(batch, views, strict=True):
            entry.staged(data).verify()
        return views

    def _in_streams(
        self, tasks: Iterable[T], act: Callable[[PeerSource, T], list[memoryview]]
    ) -> Iterator[memoryview]:
        """Share the tasks among new connections, and yield their results in order."""
        idle: queue.SimpleQueue[PeerSource] = queue.SimpleQueue()

        def run(task: T) -> list[memoryview]:
            stream = idle.get()
            try:
                return act(stream, task)
            finally:
                idle.put(stream)

        with contextlib.ExitStack() as stack:
            for _ in range(NUM_STREAMS):
                idle.put(stack.enter_context(contextlib.closing(self._another())))
            # After an error, the threads must end before their connections close.
            for views in stack.enter_context(
                contextlib.closing(side_by_side(tasks, run, NUM_STREAMS))
            ):
                yield from views

    def _ask(
        self, question: _Question, into: memoryview | None = None, *, is_urgent: bool = True
    ) -> memoryview:
        name = f"{name_of(self.ranks)} at {self._part.host}:{self._part.port}"
        deadline_s = _clock.monotonic() + node_timeout_s()
        while self._clients:
            try:
                return self._clients[0].post(
                    msgspec.msgpack.encode((self._snapshot, self.ranks[0], question)),
                    into,
                    is_urgent=is_urgent,
                )
            except RemoteError as error:
                raise Damaged(name, str(error)) from None
            except OSError as error:
                self._cause = str(error)
                if (
                    error.errno in _OUTAGE
                    and len(self._clients) == 1
                    and _clock.monotonic() < deadline_s
                ):
                    _clock.sleep(0.2)
                else:
                    del self._clients[0]
        remedy = (
            "If that node is up, allow TCP between the nodes in the firewall, and give them the "
            "same TLS settings"
        )
        raise Unreadable(name, f"its agent cannot be reached ({self._cause}). {remedy}")


def _split(data: memoryview, entries: Sequence[Entry]) -> list[memoryview]:
    ends = itertools.accumulate((entry.size_bytes for entry in entries), initial=0)
    return [data[start:end] for start, end in itertools.pairwise(ends)]


def _batches(entries: Sequence[Entry]) -> Iterator[list[Entry]]:
    batch: list[Entry] = []
    size_bytes = 0
    for entry in entries:
        is_full = size_bytes + entry.size_bytes > BATCH_BYTES or len(batch) == _MAX_BATCH_PIECES
        if batch and is_full:
            yield batch
            batch, size_bytes = [], 0
        batch.append(entry)
        size_bytes += entry.size_bytes
    if batch:
        yield batch


@contextlib.contextmanager
def peer_sources(
    secret: bytes,
    snapshot: SnapshotId,
    parts: Sequence[SnapshotPart],
    pace: Callable[[int], None] = lambda size_bytes: None,
) -> Iterator[list[PeerSource]]:
    """Yield a source for each part, and close their connections afterwards.

    `pace` is called for each block that arrives.
    """
    tls = tls_context(is_server=False)
    with contextlib.ExitStack() as stack:
        yield [
            stack.enter_context(contextlib.closing(PeerSource(secret, snapshot, part, tls, pace)))
            for part in parts
        ]
