"""Find out which node holds which shards, without every node asking every other one at each
snapshot.

A node's *layout* lists its logical pieces and shards. Each node's part of a snapshot carries an id
of that layout. A node fetches a layout only if its id is new, as after the optimizer's first step.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from unbroken.core.codec.digest import digest
from unbroken.core.errors import Damaged
from unbroken.core.protocol.messages import SnapshotPart
from unbroken.core.tensors.ownership import Layout, ShardMap
from unbroken.snapshot.memory_source import Source
from unbroken.snapshot.slots import Slot


def layout_id(slots: Sequence[Slot]) -> str:
    """Return a digest of the descriptions of the logical pieces in a node's slots, or "" if a slot
    cannot be read.
    """
    try:
        indexes = sorted(
            (slot.index() for slot in slots if not slot.frozen_id), key=lambda index: index.rank
        )
    except (Damaged, ValueError):  # corrupt, reused or closed; reported when the snapshot is read
        return ""
    pieces = [
        placed.piece
        for index in indexes
        for placed in index.pieces
        if placed.piece.scope == "logical"
    ]
    return digest(msgspec.msgpack.encode(pieces))[:16]


class Layouts:
    """An agent's cache of the layouts that the nodes had at the last snapshot.

    It is thread-safe without a lock, so that a slow copy never delays a checkpoint.
    """

    def __init__(self) -> None:
        self._known: dict[str, Layout] = {}
        self._last: tuple[list[str], ShardMap] = [], ShardMap({})

    def shard_map(
        self, parts: Sequence[SnapshotPart], sources: Sequence[Source], like: Layout
    ) -> ShardMap:
        """Return the map of a snapshot, with the holders numbered by their position.

        `sources[i]` reads `parts[i]`. `like` is the layout of this node's part: a peer with the
        same piece names does not send them.
        """
        ids, (last_ids, shards) = [part.layout_id for part in parts], self._last
        if all(ids) and ids == last_ids:
            return shards
        known, layouts = dict(self._known), {}
        for number, (name, source) in enumerate(zip(ids, sources, strict=True)):
            layouts[number] = known[name] = (
                known[name] if name and name in known else source.layout(like)
            )
        shards = ShardMap(layouts)
        self._known = {name: known[name] for name in ids}
        self._last = (ids, shards)
        return shards
