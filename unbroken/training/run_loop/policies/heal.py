"""Send the live training state to a rank that lacks it, while the sender computes its next step.

The receiver is a replacement, or a survivor that has missed an update. The sender's weights and
optimizer state cannot change before the receiver has joined the step's reduction. They are
therefore read in place, by a background thread. The transfer has a Gloo group of its own, so it
cannot block the training collectives.
"""

from __future__ import annotations

import contextlib
from typing import Any

import numpy as np
import torch
from msgspec import Struct, msgpack
from torch.distributed import distributed_c10d as c10d

from unbroken.core.errors import StepLost
from unbroken.core.journal.records import OPAQUE, Piece
from unbroken.core.ports import Buffer
from unbroken.snapshot.slots import LARGE_BYTES, Hashes, checksum
from unbroken.state.flatten import Item, view
from unbroken.state.tree import rebuild
from unbroken.training.collectives.exchange import Exchange, ExchangeFailed
from unbroken.training.live_state import LiveState
from unbroken.training.progress import Counters
from unbroken.training.recovery.memory import mismatched
from unbroken.training.session.generation import Handover
from unbroken.worker.restarting import StoreThread

_UNCHANGED_IN_A_STEP = ("parameter", "frozen", "optimizer_state", "extra")


class _Header(Struct, frozen=True):
    """The small pieces with their data, and the size of each large one."""

    small: list[tuple[Piece, bytes]]
    large: list[tuple[Piece, int]]
    handover: Handover


def send_state(
    live: LiveState,
    counters: Counters,
    handover: Handover,
    store: Any,
    receivers: list[int],
    *,
    timeout_s: float,
) -> None:
    """Copy the small pieces, and start sending the state to each of `receivers`, which are ranks of
    the new group.
    """
    items = [
        *live.pieces(counters),
        *(item for item in live.facts() if item.piece.pointer == "/naming"),
    ]
    large = [
        item
        for item in items
        if item.nbytes >= LARGE_BYTES and item.piece.kind in _UNCHANGED_IN_A_STEP
    ]
    in_place = set(map(id, large))
    small = [(item.piece, bytes(view(item))) for item in items if id(item) not in in_place]
    header = msgpack.encode(_Header(small, [(item.piece, item.nbytes) for item in large], handover))

    def send(receiver: int, own_store: Any) -> None:
        with contextlib.suppress(ExchangeFailed):  # the receiver is lost, so the step fails too
            pair = _pair(own_store, receiver, timeout_s, rank=0)
            pair.share(len(header), int)
            pair.broadcast(_tensor(bytearray(header)))
            checksums = [_send(pair, item) for item in large]
            pair.share([checksum(header).hex(), *checksums], list[str])

    for receiver in receivers:  # a wait on a store blocks its other users
        StoreThread(send, receiver, store.clone(), name="unbroken-heal").start()


def receive_state(
    live: LiveState, store: Any, rank: int, *, timeout_s: float
) -> tuple[Counters, Handover]:
    """Load the state that `send_state` sends to this rank into the live objects, and verify it
    (I3).

    Raises:
        ExchangeFailed: The sender was lost. Nothing has been changed.
        StepLost: The loaded state is not what was sent.
    """
    pair = _pair(store, rank, timeout_s, rank=1)
    raw = _receive(pair, pair.share(0, int)[0])
    header = msgpack.decode(raw, type=_Header)
    pieces: dict[str, tuple[Piece, Buffer]] = {
        piece.pointer: (piece, data) for piece, data in header.small
    }
    pieces |= {piece.pointer: (piece, _receive(pair, size)) for piece, size in header.large}
    of_header, *sent = map(bytes.fromhex, pair.share([], list[str])[0])
    live.state.restore(pieces, own_streams=True)
    live.done.restore(pieces)
    counters = Counters.restored(rebuild(pieces, "/counters"))
    sums = {piece.pointer: checksum(data) for piece, data in header.small}
    sums |= {piece.pointer: found for (piece, _), found in zip(header.large, sent, strict=True)}
    loaded = [
        item
        for item in live.pieces(counters)
        if item.piece.role == "restored" and item.piece.scope == "logical"
    ]
    loaded = [item for item in loaded if item.piece.kind != OPAQUE]
    wrong = mismatched(loaded, {pointer: Hashes(found, found) for pointer, found in sums.items()})
    if wrong or checksum(raw) != of_header:
        raise StepLost(
            "the state received from a peer differs from what was sent, first in "
            f"{wrong[:3] or 'the header'}"
        )
    return counters, header.handover


def _pair(store: Any, receiver: int, timeout_s: float, *, rank: int) -> Exchange:
    pair = Exchange.among(
        torch.device("cpu"),
        timeout_s,
        c10d.PrefixStore(f"heal/{receiver}", store),
        rank,
        2,
    )
    pair.connect("pair")
    return pair


def _send(pair: Exchange, item: Item) -> str:
    data = view(item)
    pair.broadcast(_tensor(bytearray(data) if data.readonly else data))
    return checksum(data).hex()


def _receive(pair: Exchange, size_bytes: int) -> memoryview:
    return pair.broadcast(torch.empty(size_bytes, dtype=torch.uint8, device="cpu")).numpy().data


def _tensor(data: bytearray | memoryview) -> torch.Tensor:
    return torch.from_numpy(np.frombuffer(data, np.uint8))
