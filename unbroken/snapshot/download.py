"""Download pieces over several connections, from all the nodes that hold them.

A node that replaces a lost one gets its state in this way, for example. Small pieces share a
request, and a large one is split among requests. Each request goes to the holder that has the
fewest in progress, so a slow link gets less of the work.
"""

from __future__ import annotations

import contextlib
import threading
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, Protocol

from unbroken.core.errors import Damaged
from unbroken.snapshot.memory_source import Key, name_of
from unbroken.snapshot.slots import checksum

BATCH_BYTES = 16 << 20
"""The size of a request. It makes the cost of a request negligible."""

NUM_STREAMS = 4
"""The connections for each holder. A single connection is limited by one core at each end."""

MAX_STREAMS = 8

MAX_HOLDERS = 8
"""The nodes that share the work. More would not fill the receiver's link any better."""

_MAX_BATCH_PIECES = 1000  # keeps a request within its size limit


class Holder(Protocol):
    """A node that has pieces in memory.

    Attributes:
        failure: Why a download has given this holder up.
    """

    ranks: tuple[int, ...]
    failure: Damaged | None

    def another(self) -> Holder:
        """Return the same holder, with a connection of its own."""

    def fill(
        self, keys: Sequence[Key], span: range | None, places: Sequence[memoryview], is_urgent: bool
    ) -> None:
        """Receive whole pieces, or a `span` of one, unverified. Raises Damaged."""

    def close(self) -> None:
        """Close the connection."""


class Wanted(NamedTuple):
    """A piece to download into `place`."""

    key: Key
    checksum: bytes
    place: memoryview
    holders: tuple[Holder, ...]


class _Request(NamedTuple):
    """Whole pieces with the same holders, or a `span` of one piece. `numbers` index `wanted`."""

    numbers: list[int]
    span: range | None = None


def download(
    wanted: Sequence[Wanted], *, is_urgent: bool = True, is_cancelled: Callable[[], bool] = bool
) -> list[Exception | None]:
    """Fill the places, and return for each piece None if it has verified (I3), or else why not.

    When a holder fails, the others take over its requests. No place is written after the return.
    """
    return _Download(wanted, is_urgent, is_cancelled).run()


class _Download:
    def __init__(
        self, wanted: Sequence[Wanted], is_urgent: bool, is_cancelled: Callable[[], bool]
    ) -> None:
        self._wanted = wanted
        self._is_urgent = is_urgent
        self._is_cancelled = is_cancelled
        self._requests = deque(_requests(wanted))
        self._errors: list[Exception | None] = [Damaged("download", "was cancelled")] * len(wanted)
        self._missing_bytes = [len(one.place) for one in wanted]
        self._lock = threading.Lock()
        self._num_busy: Counter[Holder] = Counter()
        self._idle: defaultdict[Holder, list[Holder]] = defaultdict(list)

    def run(self) -> list[Exception | None]:
        num_holders = len({holder for one in self._wanted for holder in one.holders})
        num_streams = min(len(self._requests), NUM_STREAMS * num_holders, MAX_STREAMS)
        threads = []
        with contextlib.suppress(RuntimeError):  # out of threads
            for _ in range(num_streams - 1):
                thread = threading.Thread(target=self._stream, name="download", daemon=True)
                thread.start()
                threads.append(thread)
        self._stream()
        for thread in threads:
            thread.join()  # each socket has a timeout
        for connections in self._idle.values():
            for connection in connections:
                connection.close()
        return self._errors

    def _stream(self) -> None:
        while not self._is_cancelled():
            try:
                request = self._requests.popleft()
            except IndexError:
                return
            try:
                self._receive(request)
            except Exception as error:  # noqa: BLE001  the caller gets it
                for number in request.numbers:
                    self._errors[number] = error

    def _receive(self, request: _Request) -> None:
        """Try the holders until one has answered."""
        pieces, span = [self._wanted[number] for number in request.numbers], request.span
        keys = [one.key for one in pieces]
        places = [
            one.place if span is None else one.place[span.start : span.stop] for one in pieces
        ]
        holders = pieces[0].holders
        while working := [holder for holder in holders if holder.failure is None]:
            with self._least_busy(working) as (holder, connection):
                try:
                    connection.fill(keys, span, places, self._is_urgent)
                except Damaged as error:
                    # Its traceback would keep the places alive until the next garbage collection.
                    holder.failure = type(error)(error.path, error.reason)
                    continue
            self._verify(request, holder)
            return
        for number in request.numbers:
            self._errors[number] = holders[0].failure

    @contextlib.contextmanager
    def _least_busy(self, holders: Sequence[Holder]) -> Iterator[tuple[Holder, Holder]]:
        """Yield a holder, and a connection to it."""
        with self._lock:
            holder = min(holders, key=self._num_busy.__getitem__)
            connection = self._idle[holder].pop() if self._idle[holder] else holder.another()
            self._num_busy[holder] += 1
        try:
            yield holder, connection
        finally:
            with self._lock:
                self._num_busy[holder] -= 1
                self._idle[holder].append(connection)

    def _verify(self, request: _Request, holder: Holder) -> None:
        """Check the pieces that this request has completed."""
        for number in request.numbers:
            piece = self._wanted[number]
            if request.span is not None:
                with self._lock:
                    self._missing_bytes[number] -= len(request.span)
                    if self._missing_bytes[number]:
                        return
            self._errors[number] = None
            if checksum(piece.place) != piece.checksum:
                reason = f"{piece.key.pointer} does not match its checksum"
                self._errors[number] = Damaged(name_of(holder.ranks), reason)


def _requests(wanted: Sequence[Wanted]) -> Iterator[_Request]:
    batches: defaultdict[tuple[Holder, ...], list[int]] = defaultdict(list)
    batch_bytes: Counter[tuple[Holder, ...]] = Counter()
    for number, (_, _, place, holders) in enumerate(wanted):
        if len(place) > BATCH_BYTES:
            for start in range(0, len(place), BATCH_BYTES):
                yield _Request([number], range(start, min(start + BATCH_BYTES, len(place))))
            continue
        is_full = batch_bytes[holders] + len(place) > BATCH_BYTES
        if is_full or len(batches[holders]) == _MAX_BATCH_PIECES:
            yield _Request(batches.pop(holders))
            del batch_bytes[holders]
        batches[holders].append(number)
        batch_bytes[holders] += len(place)
    yield from map(_Request, batches.values())
