"""Read each stored byte once per restore.

Under DDP, for example, all ranks need the same weights from a checkpoint. Such *replicas* read a
part each, and broadcast it to the others.

They work in rounds. Each reads one batch, all say whether that worked, and then each broadcasts its
batch. After a failure they all stop at the same round, and each reads the rest alone. A damaged
checkpoint is therefore reported as if nothing had been shared.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence

from msgspec import Struct, msgpack

from unbroken.core.codec.digest import digest
from unbroken.core.errors import Damaged, UnbrokenError
from unbroken.core.journal.records import CommitEntry, Piece
from unbroken.core.log import logger
from unbroken.core.ports import Buffer
from unbroken.core.tensors.boxes import Box
from unbroken.snapshot.reader import SnapshotReader
from unbroken.snapshot.slots import checksum
from unbroken.store.packs.layout import is_large
from unbroken.store.packs.loading import OWN_PAGES_BYTES, fresh
from unbroken.store.packs.stored_state import StoredState
from unbroken.training.collectives.exchange import Exchange, ExchangeFailed

LEAST_BYTES = 8 << 20
"""Reading less than this alone is quicker than forming a group."""

BATCH_BYTES = 128 << 20
"""A rank reads about this much in a round, or one piece."""

Boxes = Mapping[str, Box | None]
"""The pieces to read, each with the wanted box of it, or None for all of it."""

Loaders = dict[int, list[tuple[Piece, bytes]]]
"""The loader state of some of the ranks that saved a checkpoint."""

Take = Callable[[Piece, Buffer], None]


class _Offer(Struct, frozen=True, array_like=True):
    """What a rank tells the others before they share the reading of a checkpoint.

    Ranks with the same non-empty `key` need the same pieces. `loaders` is this rank's part of all
    loader states.
    """

    key: str = ""
    loaders: Loaders | None = None


class _Header(Struct, frozen=True):
    """A batch: the small pieces with their bytes, and the size and checksum of each large one."""

    small: list[tuple[Piece, bytes]]
    large: list[tuple[Piece, int, bytes]]


def broadcast_commit(exchange: Exchange, find: Callable[[], CommitEntry]) -> CommitEntry | None:
    """Return on all ranks the commit that rank 0 finds in the log.

    After an error it is None, and each rank reads the log itself.
    """
    raw = b""
    if exchange.rank == 0:
        with contextlib.suppress(OSError, UnbrokenError):
            raw = msgpack.encode(find())
    size, expected = exchange.share(
        (len(raw), checksum(raw)) if raw else None, tuple[int, bytes] | None
    )[0] or (0, b"")
    return (
        msgpack.decode(_broadcast(exchange, 0, raw, size, expected), type=CommitEntry)
        if size
        else None
    )


class Replicas:
    """One rank's side of one attempt to read a checkpoint together with its replicas.

    Every rank must call `read` or `decline` before its next collective.

    Leave the `with` block only after a later collective of all ranks, because a peer may still be
    receiving until then.

    Attributes:
        is_open: This rank has called neither `read` nor `decline` yet.
        loaders: After `read`, all ranks' parts of the loader states, or None if a part is missing.
    """

    def __init__(self, exchange: Exchange) -> None:
        self.is_open = True
        self.loaders: Loaders | None = None
        self._exchange = exchange
        self._groups = contextlib.ExitStack()

    def __enter__(self) -> Replicas:
        return self

    def __exit__(self, *_: object) -> None:
        self._groups.close()

    def part_of(self, num: int) -> range:
        """Return this rank's part of `num` things that all ranks need."""
        return range(self._exchange.rank, num, self._exchange.world_size)

    def decline(self) -> None:
        """Tell the others that this rank reads alone, unless it has called `read`."""
        if self.is_open:
            self._meet(_Offer())

    def read(
        self,
        reader: SnapshotReader,
        stored: StoredState,
        boxes: Boxes,
        take: Take,
        loaders: Loaders | None,
    ) -> None:
        """Pass each piece of `boxes` to `take`, verified.

        `reader` must read only `stored`. `loaders` has the loader states that this rank has read
        for all ranks. Raises Damaged if this rank cannot read a piece.
        """
        sizes = {pointer: _size(stored, pointer, box) for pointer, box in boxes.items()}
        is_worth_sharing = sum(sizes.values()) >= LEAST_BYTES
        key = digest(msgpack.encode(sorted(boxes.items())))[:32] if is_worth_sharing else ""
        members = self._meet(_Offer(key, loaders))
        if len(members) < 2:
            left = [boxes]
        else:
            batches = [
                {pointer: boxes[pointer] for pointer in batch}
                for batch in _batches(stored, sizes, len(members))
            ]
            with self._or_abandon():
                rounds = _Rounds(
                    self._groups.enter_context(self._exchange.temporary_part(members)), reader, take
                )
                left = rounds.run(batches)
            if rounds.error is not None:
                raise rounds.error
        for batch in left:
            for piece, data in reader.read(batch):
                take(piece, data)

    def _meet(self, own: _Offer) -> list[int]:
        """Return the ranks with which this one shares its reads."""
        self.is_open = False
        offers: list[_Offer] = self._exchange.share(own, _Offer)
        parts = [offer.loaders for offer in offers if offer.loaders is not None]
        if len(parts) == len(offers):
            self.loaders = {rank: pieces for part in parts for rank, pieces in part.items()}
        return [rank for rank, offer in enumerate(offers) if own.key and offer.key == own.key]

    @contextlib.contextmanager
    def _or_abandon(self) -> Iterator[None]:
        """Drop the process groups if the block raises, as when memory runs out.

        The other ranks would otherwise wait for this one in the middle of a round.
        """
        try:
            yield
        except BaseException as error:
            logger.warning(
                f"rank {self._exchange.rank} could not exchange the checkpoint with its replicas: "
                f"{error!r}"
            )
            self._exchange.abandon()
            raise


class _Rounds:
    """The rounds in which one group of replicas reads a checkpoint and broadcasts its parts.

    `error` is what a read or `take` raised here, other than Damaged.
    """

    def __init__(self, group: Exchange, reader: SnapshotReader, take: Take) -> None:
        self.error: Exception | None = None
        self._group = group
        self._reader = reader
        self._take = take

    def run(self, batches: Sequence[Boxes]) -> list[Boxes]:
        """Exchange batches until a rank fails.

        Returns the batches that were not exchanged, beginning with those that failed.
        """
        num = self._group.world_size
        for start in range(0, len(batches), num):
            of_round = batches[start : start + num]
            own = self._read(of_round[self._group.rank] if self._group.rank < len(of_round) else {})
            header = b"" if own is None else _header(own)
            said = self._group.share((len(header), checksum(header)), tuple[int, bytes])
            # An empty header means that the rank could not read its batch.
            if failed := [start + rank for rank, (size, _) in enumerate(said) if not size]:
                return [
                    batches[at]
                    for at in sorted(range(start, len(batches)), key=lambda at: at not in failed)
                ]
            for source in range(len(of_round)):
                self._pass_on(source, header, own or [], *said[source])
        return []

    def _read(self, batch: Boxes) -> list[tuple[Piece, Buffer]] | None:
        if self.error is not None:
            return None
        try:
            return list(self._reader.read(batch))
        except Damaged:  # each rank finds out for itself
            return None
        except Exception as error:  # noqa: BLE001  raised when the group has stopped
            self.error = error
            return None

    def _pass_on(
        self,
        source: int,
        raw: bytes,
        own: list[tuple[Piece, Buffer]],
        header_bytes: int,
        header_sum: bytes,
    ) -> None:
        """Broadcast the batch of the rank `source`, and take its pieces.

        `raw` and `own` are this rank's header and batch, which count only on `source`.
        `header_bytes` and `header_sum` are the size and checksum that `source` has announced.
        """
        header = msgpack.decode(
            _broadcast(self._group, source, raw, header_bytes, header_sum), type=_Header
        )
        sent = {piece.pointer: data for piece, data in own}
        large = (
            (piece, _broadcast(self._group, source, sent.get(piece.pointer, b""), size, expected))
            for piece, size, expected in header.large
        )
        pieces: Iterator[tuple[Piece, Buffer]] = itertools.chain(header.small, large)
        for piece, data in pieces:
            if source != self._group.rank:
                self._reader.bytes_from["replica"] += len(data)
            try:
                if self.error is None:
                    self._take(piece, data)
            except Exception as error:  # noqa: BLE001
                # This rank must stay in the round; the next one stops.
                self.error = error


def _size(stored: StoredState, pointer: str, box: Box | None) -> int:
    found = stored.pieces[pointer]
    return (
        found.size_bytes
        if box is None
        else found.size_bytes * box.volume // max(1, Box((), found.piece.shape).volume)
    )


def _batches(stored: StoredState, sizes: Mapping[str, int], num_ranks: int) -> list[list[str]]:
    """Group pieces that are neighbours in storage, so that a rank opens few manifests and packs,
    and no shared chunk is read twice.
    """
    limit_bytes = min(BATCH_BYTES, sum(sizes.values()) // num_ranks)
    batches: list[list[str]] = []
    room_bytes = 0
    for pointer in sorted(
        sizes,
        key=lambda pointer: (is_large(sizes[pointer]), stored.layout(pointer)[0].node, pointer),
    ):
        if room_bytes <= 0:
            batches.append([])
            room_bytes = limit_bytes
        batches[-1].append(pointer)
        room_bytes -= sizes[pointer]
    return batches


def _header(pieces: Sequence[tuple[Piece, Buffer]]) -> bytes:
    small = [(piece, bytes(data)) for piece, data in pieces if len(data) < OWN_PAGES_BYTES]
    large = [
        (piece, len(data), checksum(data)) for piece, data in pieces if len(data) >= OWN_PAGES_BYTES
    ]
    return msgpack.encode(_Header(small, large))


def _broadcast(group: Exchange, source: int, data: Buffer, size: int, expected: bytes) -> Buffer:
    """Return the `size` bytes of the rank `source`.

    The others ignore their `data`, and verify what they receive (I3).
    """
    is_source = group.rank == source
    if not is_source:
        data = memoryview(fresh(size))[:size]
    group.broadcast_bytes(memoryview(data), source)
    if not is_source and checksum(data) != expected:
        raise ExchangeFailed("a collective returned corrupt data")
    return data
