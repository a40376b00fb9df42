"""Keep equally seeded ranks' random generators equal when a resume has another batch split.

For example, a job grows from 4 ranks to 8, and the new ranks have no saved generators. `LoopState`
calls these functions after the restore. `seeded` has the generators' states after the script's
set-up, which shows which ranks the script has seeded equally.
"""

from __future__ import annotations

from typing import Any

import torch
from msgspec import msgpack

from unbroken.core.journal.records import Piece
from unbroken.state.flatten import flatten, view
from unbroken.state.rebuild import rebuild
from unbroken.state.rng import HostRngState, RngState
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.own_loops.batch_digest import content_digest


def share_host_streams(seeded: dict[str, Any], exchange: Exchange) -> None:
    """Give rank 0's generators to the ranks that the script has seeded like it.

    A sampler may draw the data order from these generators, and all ranks need the same order.
    """
    host = HostRngState()
    seeds = exchange.share(content_digest(seeded["torch"]["cpu"]), str)
    of_rank_0 = broadcast_state(host.read(), exchange)
    if seeds[exchange.rank] == seeds[0]:
        host.write(of_rank_0)


def reseed_like(
    seeded: dict[str, Any], streams: RngState, exchange: Exchange, generation: int
) -> None:
    """Start new random streams, equal on those ranks that the script has seeded equally.

    Ranks that compute one batch together must draw the same dropout masks, but their saved streams
    may belong to different batches.
    """

    def anew(initial: Any) -> dict[str, Any]:
        digests = exchange.share(content_digest(initial), str)
        streams.start_anew(generation, digests.index(digests[exchange.rank]))
        return streams.read()

    # Each `anew` is a collective, so leave out the further GPUs, which only some ranks may use.
    devices = sorted(seeded["torch"].keys() - {"gpus"})
    of_torch = {device: anew(seeded["torch"][device])["torch"][device] for device in devices}
    streams.write(
        {name: anew(seeded[name])[name] for name in ("python", "numpy")} | {"torch": of_torch}
    )


def broadcast_state(state: dict[str, Any], exchange: Exchange) -> Any:
    """Return rank 0's `state` on every rank, without pickling it."""
    encoded = msgpack.encode([(item.piece, view(item)) for item in flatten(state, "/state")])
    size = exchange.share(len(encoded), int)[0]
    own = torch.frombuffer(bytearray(encoded.ljust(size)), dtype=torch.uint8, count=size)
    data = exchange.broadcast(own.to(exchange.device))
    pieces = msgpack.decode(data.cpu().numpy().tobytes(), type=list[tuple[Piece, bytes]])
    return rebuild({piece.pointer: (piece, raw) for piece, raw in pieces}, "/state")
