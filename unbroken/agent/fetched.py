"""The agent's cache of the pieces that it fetches from other nodes for a restore.

The ranks of a new node often need the same weights. The agent downloads each piece once, and the
ranks map its memory file. It may also guess the pieces and download them while the workers still
run their set-up, which is an *early fetch* (`early_fetch.py`).

A piece is found by its checksum, and a rank takes that from the step that was planned. Pieces of
another step are therefore never used unless they are equal, as frozen weights are (I5). The rank
verifies each piece again (I3).
"""

from __future__ import annotations

import contextlib
import mmap
import os
import threading
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from unbroken.core.errors import UnbrokenError
from unbroken.core.host.os import available_memory_bytes, memory_file
from unbroken.core.protocol.messages import FetchedPiece, PieceToFetch, SnapshotPart
from unbroken.snapshot.download import Wanted, download
from unbroken.snapshot.memory_source import Key
from unbroken.snapshot.slot_table import SnapshotId
from unbroken.snapshot.slots import HEADROOM

if TYPE_CHECKING:  # a single node does not load the HTTP server
    from unbroken.snapshot.transfer import PeerSource

NO_RANK = -1
"""Stands for the rank in an early fetch, which no rank has asked for."""

_ALIGN_BYTES = 64

Order = tuple[PieceToFetch, tuple[SnapshotPart, ...]]
"""A piece to fetch, and its sources. Each is one node's part of the snapshot, with its address."""


@dataclass
class _Place:
    """Where a piece lies in the memory file, and whether its download has ended and succeeded.

    `rank` is the first that has asked for the piece. For the other ranks it `is_shared`: they count
    it as read from memory, and not from a peer.
    """

    offset: int
    rank: int
    has_ended: threading.Event
    is_verified: bool = False


class FetchedPieces:
    """One sparse memory file, which is freed with this object and the ranks' mappings.

    It is thread-safe.

    Attributes:
        fd: The file, or -1 before the first fetch.
        planned: The snapshot that a rank has asked for last.
        is_dropped: Set this to end the fetches in progress.
    """

    def __init__(self) -> None:
        self.fd = -1
        self.planned: SnapshotId | None = None
        self.is_dropped = False
        self._memory = memoryview(b"")
        self._used_bytes = 0
        self._places: dict[tuple[bytes, int], _Place] = {}
        self._failed: set[tuple[SnapshotId, SnapshotPart]] = set()
        self._lock = threading.Lock()

    def fetch(
        self, secret: bytes, snapshot: SnapshotId, orders: Sequence[Order], rank: int
    ) -> list[FetchedPiece | None]:
        """Fetch the pieces that are not here or on their way, and return where each one is.

        The result is None for a piece that no holder has delivered intact.

        Raises:
            UnbrokenError, OSError: Memory is short.
        """
        if rank != NO_RANK:
            self.planned = snapshot

        def is_cancelled() -> bool:
            return self.is_dropped or self.planned not in (None, snapshot)

        # Another caller's fetch may end without a piece, so this one then tries its own holders.
        tried: set[tuple[bytes, int]] = set()
        while not is_cancelled():
            has_ended = threading.Event()
            try:
                claimed = self._claim(orders, tried, rank, has_ended)
                self._download(secret, snapshot, claimed, is_cancelled)
            finally:
                has_ended.set()
            places = {_name(piece): self._places[_name(piece)] for piece, _ in orders}
            for place in places.values():
                place.has_ended.wait()  # each socket has a timeout
            if all(place.is_verified or name in tried for name, place in places.items()):
                break
        return [self._hand_out(piece, rank) for piece, _ in orders]

    def _claim(
        self,
        orders: Sequence[Order],
        tried: set[tuple[bytes, int]],
        rank: int,
        has_ended: threading.Event,
    ) -> list[tuple[Order, _Place]]:
        """Take on the pieces that nobody has or fetches, and add them to `tried`."""
        with self._lock:
            claimed = {
                _name(order[0]): order
                for order in orders
                if _name(order[0]) not in tried and self._is_missing(order[0])
            }
            if claimed:
                self._make_room(sum(_aligned(size_bytes) for _, size_bytes in claimed))
            for name, (piece, _) in claimed.items():
                self._places[name] = _Place(self._used_bytes, rank, has_ended)
                self._used_bytes += _aligned(piece.size_bytes)
            tried.update(claimed)
            return [(order, self._places[name]) for name, order in claimed.items()]

    def _is_missing(self, piece: PieceToFetch) -> bool:
        place = self._places.get(_name(piece))
        return place is None or (place.has_ended.is_set() and not place.is_verified)

    def _make_room(self, size_bytes: int) -> None:
        usable_bytes = int(available_memory_bytes() * (1 - HEADROOM))
        if self.fd < 0:
            fd = memory_file("unbroken-fetched", max(usable_bytes, 1), fill=False)
            weakref.finalize(self, os.close, fd)
            self._memory = memoryview(mmap.mmap(fd, 0))
            self.fd = fd
        if size_bytes > min(usable_bytes, len(self._memory) - self._used_bytes):
            raise UnbrokenError(f"there is no memory for {size_bytes} bytes from other nodes")

    def _download(
        self,
        secret: bytes,
        snapshot: SnapshotId,
        claimed: Sequence[tuple[Order, _Place]],
        is_cancelled: Callable[[], bool],
    ) -> None:
        from unbroken.snapshot.transfer import peer_sources

        groups = {holders for (_, holders), _ in claimed}
        parts = list({part for holders in groups for part in holders})
        with contextlib.ExitStack() as stack:
            opened = stack.enter_context(peer_sources(secret, snapshot, parts)) if parts else []
            sources: dict[SnapshotPart, PeerSource] = dict(zip(parts, opened, strict=True))
            # Skip the holders that have failed before, unless all have. A silent one would
            # otherwise cost each request of a restore its timeout.
            usable = {
                holders: tuple(
                    sources[one] for one in holders if (snapshot, one) not in self._failed
                )
                or tuple(sources[one] for one in holders)
                for holders in groups
            }
            wanted = [
                Wanted(
                    Key(piece.pointer, piece.box, piece.rank),
                    piece.checksum,
                    self._memory[place.offset : place.offset + piece.size_bytes],
                    usable[holders],
                )
                for (piece, holders), place in claimed
            ]
            errors = download(wanted, is_cancelled=is_cancelled)
        for (_, place), error in zip(claimed, errors, strict=True):
            place.is_verified = error is None
        self._failed.update((snapshot, part) for part in parts if sources[part].failure)

    def _hand_out(self, piece: PieceToFetch, rank: int) -> FetchedPiece | None:
        with self._lock:
            place = self._places.get(_name(piece))
            if place is None or not place.is_verified:
                return None
            if place.rank == NO_RANK:
                place.rank = rank
            return FetchedPiece(place.offset, is_shared=place.rank != rank)


def _name(piece: PieceToFetch) -> tuple[bytes, int]:
    return piece.checksum, piece.size_bytes


def _aligned(size_bytes: int) -> int:
    return -(-size_bytes // _ALIGN_BYTES) * _ALIGN_BYTES
