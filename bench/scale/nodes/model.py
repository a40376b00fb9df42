"""The state of Llama 70B with Adam in float32, sharded by rows over 64 ranks (HSDP).

Only its description exists.
"""

from __future__ import annotations

import math
from collections import defaultdict
from functools import cache, lru_cache
from typing import NamedTuple

from bench.scale.nodes.meter import RANKS_PER_NODE
from unbroken.checkpoint.placement import Placement, holdings_of, size_of
from unbroken.checkpoint.protocol import Holdings
from unbroken.core.journal.records import Piece, StoredPiece
from unbroken.core.limits import LEAF_BYTES
from unbroken.core.tensors.boxes import Box
from unbroken.core.tensors.ownership import DIGEST_BYTES, Layout, Tiling, shard_piece

NODES_PER_REPLICA = 8
LAYERS, WIDTH, HIDDEN, KV_WIDTH, VOCABULARY = 80, 8192, 28672, 1024, 128256


class Shard(NamedTuple):
    """What one node of a replica holds."""

    layout: Layout
    holdings: Holdings


class Share(NamedTuple):
    """The fields of a node's receipt that grow with the model. The digests are placeholders."""

    pieces: list[StoredPiece]
    leaves: list[tuple[int, int, bytes]]


def _tensors() -> list[Piece]:
    block = [(WIDTH, WIDTH), (KV_WIDTH, WIDTH), (HIDDEN, WIDTH), (WIDTH,)] * 2 + [(WIDTH, HIDDEN)]
    found = []
    for number, shape in enumerate(
        [(VOCABULARY, WIDTH), *block * LAYERS, (WIDTH,), (VOCABULARY, WIDTH)]
    ):
        name = f"model.layers.{number}.self_attn.q_proj.weight"
        found.append(
            Piece(
                pointer=f"/model/parameters/{name}", dtype="float32", shape=shape, kind="parameter"
            )
        )
        for key, of_key in (("exp_avg", shape), ("exp_avg_sq", shape), ("step", ())):
            found.append(
                Piece(
                    pointer=f"/optimizer/state/{name}/{key}",
                    dtype="float32",
                    shape=of_key,
                    kind="optimizer_state",
                )
            )
    return found


@cache
def shard_of(position: int) -> Shard:
    """Describe the node at this position in its replica."""
    pieces = []
    for piece in _tensors():
        if not piece.shape:
            pieces.append(piece)
            continue
        rows, *rest = piece.shape
        rows //= NODES_PER_REPLICA * RANKS_PER_NODE
        for rank in range(position * RANKS_PER_NODE, (position + 1) * RANKS_PER_NODE):
            pieces.append(shard_piece(piece, Box((rank * rows, *[0] * len(rest)), (rows, *rest))))
    return Shard(Layout.of(pieces), holdings_of(pieces))


@lru_cache(1)
def shares(encoded: bytes) -> dict[int, Share]:
    """Return each node's share of a placement."""
    placement = Placement.decode(encoded)
    found: dict[int, Share] = defaultdict(lambda: Share([], []))
    tiling_of = cache(
        lambda shape, at: Tiling.stored(
            Piece(pointer="", dtype="float32", shape=shape), placement.layouts[at]
        )
    )
    for number, (piece, layout) in enumerate(placement.pieces):
        nodes = {shard.node for shard in placement.layouts[layout]}
        if len(nodes) == 1:
            found[nodes.pop()].pieces.append(
                StoredPiece(piece=piece, size_bytes=size_of(piece), digest="0" * 64, extents=())
            )
        for node in nodes:
            for span in tiling_of(piece.shape, layout).spans(piece.pointer, node):
                found[node].leaves.append(
                    (
                        number,
                        span.start // LEAF_BYTES,
                        bytes(math.ceil(len(span) / LEAF_BYTES) * DIGEST_BYTES),
                    )
                )
    return found
