"""Decide which node writes which box (rectangular part) of which tensor, for `Committer.plan`.

A node writes only bytes that it holds. Under DDP every node holds every tensor, so the large ones
are balanced over the nodes. The functions are pure: equal holdings give an equal placement, so a
node finds unchanged chunks and delta bases in its own previous manifest.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from functools import cache, lru_cache

import msgspec
import zstandard
from msgspec import Struct

from unbroken.checkpoint.protocol import Holdings
from unbroken.core.codec.halves import RULE_FOR
from unbroken.core.codec.items import ITEM_BYTES
from unbroken.core.errors import CheckFailed
from unbroken.core.journal.records import Piece, ShardRef
from unbroken.core.tensors.boxes import Box, coalesce, misfit, whole
from unbroken.core.tensors.ownership import whole_piece
from unbroken.store.packs.index import Layout
from unbroken.store.packs.layout import is_large
from unbroken.store.packs.shards import box_of
from unbroken.store.sealed import squeeze

_Sources = tuple[tuple[int, int], ...]
"""The catalogs that list a piece, each with the piece's position in `Holdings.boxes`."""


class Placement(Struct, frozen=True):
    """Who writes what: each shared piece as a global tensor, with its position in `layouts`.

    A layout lists the boxes of a tensor, and the node that writes each.
    """

    pieces: tuple[tuple[Piece, int], ...]
    layouts: tuple[Layout, ...]

    def encode(self) -> bytes:
        return squeeze(msgspec.json.encode(self))

    @staticmethod
    @lru_cache(1)
    def decode(raw: bytes) -> Placement:
        return msgspec.json.decode(zstandard.decompress(raw), type=Placement)


def holdings_of(pieces: Iterable[Piece]) -> Holdings:
    """Summarise the logical pieces of a node's ranks. Shards have the pointer of their tensor."""
    held: dict[str, tuple[Piece, set[Box]]] = {}
    for piece in pieces:
        if piece.pointer not in held:
            held[piece.pointer] = whole_piece(piece), set()
        held[piece.pointer][1].add(box_of(piece) or whole(piece.shape))
    groups: dict[tuple[tuple[int, ...], tuple[Box, ...]], int] = {}
    catalog = [
        (piece, groups.setdefault((piece.shape, tuple(sorted(boxes))), len(groups)))
        for piece, boxes in held.values()
    ]
    return Holdings(squeeze(msgspec.json.encode(catalog)), tuple(boxes for _, boxes in groups))


def place(holdings: Sequence[Holdings]) -> Placement:
    """Assign every box to one node.

    A tensor that several nodes hold has several *replicas*, each a complete layout. Large tensors
    go, largest first, to the replica whose first node has the fewest bytes so far. A small one goes
    to the first replica. A *catalog* is a node's list of pieces, and equal ones are processed once.

    Raises:
        CheckFailed: The shards of a tensor do not tile it.
    """
    catalogs: dict[bytes, list[int]] = {}
    for node, one in enumerate(holdings):
        catalogs.setdefault(one.catalog, []).append(node)
    nodes_by_catalog = list(catalogs.values())
    pieces = _merge(catalogs)
    halves = {
        (p.pointer.rpartition("/")[2], p.shape)
        for p, _ in pieces
        if p.dtype in RULE_FOR and p.kind == "parameter"
    }
    replicas_by_sources: dict[_Sources, list[Layout]] = {}
    replica_by_family: dict[tuple[str, tuple[int, ...]], int] = {}
    assigned_bytes: Counter[int] = Counter()
    layouts: dict[Layout, int] = {}
    placed = []
    for piece, sources in sorted(pieces, key=lambda pair: (-size_of(pair[0]), pair[0].pointer)):
        if sources not in replicas_by_sources:
            replicas_by_sources[sources] = _replicas(
                piece,
                sorted(
                    (node, holdings[node].boxes[at])
                    for catalog, at in sources
                    for node in nodes_by_catalog[catalog]
                ),
            )
        replicas = replicas_by_sources[sources]
        layout = replicas[0]
        if is_large(size_of(piece)):
            loads = [assigned_bytes[replica[0].node] for replica in replicas]
            layout = replicas[
                replica_by_family.setdefault(_family(piece, halves), loads.index(min(loads)))
                % len(replicas)
            ]
            assigned_bytes[layout[0].node] += size_of(piece)
        placed.append((piece, layouts.setdefault(layout, len(layouts))))
    return Placement(tuple(placed), tuple(layouts))


def size_of(piece: Piece) -> int:
    """Return the size of a tensor in bytes. Other pieces count one byte per element."""
    return math.prod(piece.shape) * ITEM_BYTES.get(piece.dtype, 1)


def _merge(catalogs: Iterable[bytes]) -> list[tuple[Piece, _Sources]]:
    """List each piece once.

    A node that has it with another dtype or shape than the first node does not count as a holder.
    """
    found: dict[str, tuple[Piece, list[tuple[int, int]]]] = {}
    for number, catalog in enumerate(catalogs):
        for piece, at in msgspec.json.decode(
            zstandard.decompress(catalog), type=list[tuple[Piece, int]]
        ):
            first, sources = found.setdefault(piece.pointer, (piece, []))
            if (piece.dtype, piece.shape) == (first.dtype, first.shape):
                sources.append((number, at))
    return [(piece, tuple(sources)) for piece, sources in found.values()]


def _replicas(piece: Piece, held: Sequence[tuple[int, tuple[Box, ...]]]) -> list[Layout]:
    """Return one layout for each complete copy of a tensor."""
    region = whole(piece.shape)
    if not region.volume:
        return [(ShardRef(*region, held[0][0]),)]
    holders: dict[Box, list[int]] = {}
    for node, boxes in held:
        for box in boxes:
            if box.volume:
                holders.setdefault(box, []).append(node)
    if reason := misfit(region, holders):
        raise CheckFailed(f"the ranks' shards do not make up {piece.pointer}: {reason}")
    layouts = []
    merged = cache(coalesce)  # replicas usually hold the same boxes
    for replica in range(max(map(len, holders.values()))):
        by_node: dict[int, list[Box]] = {}
        for box, nodes in holders.items():
            by_node.setdefault(nodes[replica % len(nodes)], []).append(box)
        layouts.append(
            tuple(
                ShardRef(*box, node)
                for node, boxes in by_node.items()
                for box in merged(tuple(boxes))
            )
        )
    return layouts


def _family(
    piece: Piece, halves: Collection[tuple[str, tuple[int, ...]]]
) -> tuple[str, tuple[int, ...]]:
    """Group a half-precision parameter with the tensors named after it.

    One node writes the whole group, because the parameter can be stored as derived from its master
    weights only if those are on the same node.
    """
    return next(
        ((name, piece.shape) for name in piece.pointer.split("/") if (name, piece.shape) in halves),
        (piece.pointer, piece.shape),
    )
