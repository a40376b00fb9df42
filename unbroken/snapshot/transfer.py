"""Read snapshots from the memory of other nodes' agents, over `snapshot.signed_http`.

The server sends whole pieces straight from the slot, and `snapshot.download` hashes them only on
arrival. A range within a piece has no checksum, so the server checks the piece first. The training
process group is not used, because it is broken exactly when recovery needs it.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import ssl
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import msgspec
import numpy as np
from msgspec import Struct

from unbroken.core.errors import Damaged, Unreadable
from unbroken.core.host.hosts import node_timeout_s
from unbroken.core.ports import Buffer, SystemClock
from unbroken.core.protocol.messages import SnapshotPart
from unbroken.core.tensors.ownership import Layout
from unbroken.snapshot.download import Wanted, download
from unbroken.snapshot.memory_source import Entry, Key, MemorySource, name_of
from unbroken.snapshot.signed_http import HttpClient, HttpServer, RemoteError, tls_context
from unbroken.snapshot.slot_table import SnapshotId

MAX_READ_BYTES = 72 << 20
"""The limit for a request with several boxes, which the server may have to assemble in
its memory.
"""

READ_AHEAD_BYTES = 128 << 20
"""`read_all` holds about this much, or one piece, because its caller may drop what it gets."""

_OUTAGE = (errno.EHOSTUNREACH, errno.ENETUNREACH)
"""A link that is down gives these at once.

The last address is tried again for as long as a silent node would be waited for.
"""

_clock = SystemClock()


class Offer(Struct, frozen=True):
    """What an agent can send to a node that has new ranks, and that fetches their state ahead of
    the restore (`agent/early_fetch.py`).

    Attributes:
        snapshots: The parts that the answering agent has of each snapshot.
        keys: The pieces of the last node with those ranks, if it has a copy of that node.
        holders: The agents that the node should ask. Only the coordinator knows them.
    """

    snapshots: Sequence[tuple[SnapshotId, Sequence[SnapshotPart]]] = ()
    keys: Sequence[Key] = ()
    holders: tuple[SnapshotPart, ...] = ()


class _GetOffer(Struct, tag="offer"):
    first_rank: int


class _GetLayout(Struct, tag="layout"):
    """Asks for a part's `Layout`. Its names are left out if they have this digest."""

    names_digest: str


class _GetEntries(Struct, tag="entries"):
    rank: int | None


class _Read(Struct, tag="read"):
    """Asks for boxes that the server verifies first, and assembles from shards if it must."""

    keys: Sequence[Key]
    start: int = 0
    end: int = sys.maxsize


class _Pull(Struct, tag="pull"):
    """Asks for pieces as they are stored. The client verifies them."""

    keys: Sequence[Key]
    start: int = 0
    end: int = sys.maxsize


_Question = _GetOffer | _GetLayout | _GetEntries | _Read | _Pull
_Request = tuple[SnapshotId, int, _Question]
"""The snapshot, the first rank of its part, and the question."""


class SnapshotServer(HttpServer):
    """Serves this node's snapshots, read-only.

    `find` returns the part of a snapshot that starts with a rank, and `offer` the answer to the
    node with this first rank.
    """

    def __init__(
        self,
        host: str,
        secret: bytes,
        find: Callable[[SnapshotId, int], MemorySource],
        offer: Callable[[int], Offer] = lambda first_rank: Offer(),
    ) -> None:
        self._find = find
        self._offer = offer
        super().__init__(host, secret, lambda: partial(self._answer, defaultdict(set)))

    def _answer(
        self, verified: dict[object, set[Key]], request: bytes
    ) -> tuple[Sequence[bytes | memoryview], Callable[[], None] | None]:
        """Answer one request, as `signed_http.Answer` describes.

        `verified` holds the pieces that were checked for this connection.
        """
        snapshot, rank, question = msgspec.msgpack.decode(request, type=_Request)
        if isinstance(question, _GetOffer):
            return [msgspec.msgpack.encode(self._offer(question.first_rank))], lambda: None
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
            span = slice(question.start, question.end)
            return [source.staged[key].data[span] for key in question.keys], None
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

    It connects on demand, first to the agent's faster address. An address that has failed is not
    tried again, except for the last one while its link is down (`_OUTAGE`).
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
        self.part = part
        self.failure: Damaged | None = None
        self._another = partial(PeerSource, secret, snapshot, part, tls, pace)
        self._snapshot = snapshot
        hosts = filter(None, dict.fromkeys((part.faster_host, part.host)))
        self._clients = [HttpClient(host, part.port, secret, tls, pace) for host in hosts]
        self._cause = "it has no address"

    def another(self) -> PeerSource:
        """Return the same source, with a connection of its own."""
        return self._another()

    def offer(self, first_rank: int) -> Offer:
        """Ask what this source's agent has for a node, of any snapshot."""
        return msgspec.msgpack.decode(self._ask(_GetOffer(first_rank)), type=Offer)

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
        ends = itertools.accumulate(entry.size_bytes for entry in entries)
        numbered = zip(ends, entries, strict=True)
        for _, group in itertools.groupby(numbered, lambda one: one[0] // READ_AHEAD_BYTES):
            batch = [entry for _, entry in group]
            # NumPy asks for huge pages and does not clear them.
            places = [np.empty(entry.size_bytes, np.uint8).data for entry in batch]
            yield from self._download(batch, places, is_urgent=True)

    def pull(self, entries: Sequence[Entry], target: memoryview) -> Iterator[memoryview]:
        """Download whole pieces into `target` with low priority, and yield their verified bytes."""
        ends = itertools.accumulate((entry.size_bytes for entry in entries), initial=0)
        places = [target[start:end] for start, end in itertools.pairwise(ends)]
        return self._download(entries, places, is_urgent=False)

    def fill(
        self, keys: Sequence[Key], span: range | None, places: Sequence[memoryview], is_urgent: bool
    ) -> None:
        """Receive whole pieces, or a `span` of one, unverified."""
        question = _Pull(keys) if span is None else _Pull(keys, span.start, span.stop)
        self._ask(question, places, is_urgent=is_urgent)

    def close(self) -> None:
        """Close the connection."""
        for client in self._clients:
            client.close()

    def _download(
        self, entries: Sequence[Entry], places: Sequence[memoryview], *, is_urgent: bool
    ) -> Iterator[memoryview]:
        wanted = [
            Wanted(entry.key, entry.checksum, place, (self,))
            for entry, place in zip(entries, places, strict=True)
        ]
        for place, error in zip(places, download(wanted, is_urgent=is_urgent), strict=True):
            if error is not None:
                raise error
            yield place

    def _ask(
        self, question: _Question, into: Sequence[memoryview] = (), *, is_urgent: bool = True
    ) -> memoryview:
        name = f"{name_of(self.ranks)} at {self.part.host}:{self.part.port}"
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
