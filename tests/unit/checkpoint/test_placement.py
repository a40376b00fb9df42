"""Plan a 70B model with Adam on 128 nodes, from shapes alone."""

from __future__ import annotations

import math
from collections import Counter

import msgspec
import pytest
from msgspec.structs import replace

from unbroken.checkpoint.placement import holdings_of, place
from unbroken.core.journal.records import Piece
from unbroken.core.tensors.ownership import Tiling

LAYER = (
    [(8192, 8192)] * 2 + [(1024, 8192)] * 2 + [(28672, 8192)] * 2 + [(8192, 28672)] + [(8192,)] * 2
)
SHAPES = [(128256, 8192)] * 2 + [(8192,)] + LAYER * 80
STATE_BYTES = 12 * sum(map(math.prod, SHAPES))


def rows(pointer: str, shape: tuple[int, ...], node: int, num: int) -> Piece:
    size = shape[0] // num
    return Piece(
        pointer=pointer,
        dtype="float32",
        shape=(size, *shape[1:]),
        offsets=(node % num * size, 0)[: len(shape)],
        global_shape=shape,
    )


@pytest.mark.parametrize("nodes_per_replica", [8, 128], ids=["hsdp", "fsdp"])
def test_the_nodes_write_equal_shares_and_exchange_little(nodes_per_replica: int) -> None:
    names = [
        (f"/{kind}/layers.{i}.weight", shape)
        for kind in ("model", "exp_avg", "exp_avg_sq")
        for i, shape in enumerate(SHAPES)
    ]
    first, last = (
        holdings_of(rows(*name, node, nodes_per_replica) for name in names) for node in (0, 127)
    )
    assert first.catalog == last.catalog, (
        "so one layer is enough to compute the boxes of the other nodes"
    )
    holdings = [
        replace(
            holdings_of(rows(*n, node, nodes_per_replica) for n in names[:12]),
            catalog=first.catalog,
        )
        for node in range(128)
    ]
    assert holdings[-1] == last
    placement = place(holdings)
    assert len(msgspec.msgpack.encode(last)) < 20_000 and len(placement.encode()) < 20_000
    written, fetched = Counter[int](), 0
    for (shape, layout), num in Counter(
        (piece.shape, placement.layouts[at]) for piece, at in placement.pieces
    ).items():
        written.update({shard.node: 4 * num * math.prod(shard.shape) for shard in layout})
        tiling = Tiling.stored(Piece(pointer="", dtype="float32", shape=shape), layout)
        for node, span in (
            (shard.node, span) for shard in layout for span in tiling.spans("/w", shard.node)
        ):
            fetched += num * sum(
                len(part)
                for box, part in tiling.needs(span).items()
                if node not in tiling.holders[box]
            )
    assert written.total() == STATE_BYTES and max(written.values()) < 1.01 * STATE_BYTES / 128
    assert fetched < 0.015 * STATE_BYTES
