"""Build and check the index of a checkpoint that several nodes wrote.

The index lists the global tensors, their digests and their *layouts*, which say which node stores
which box. A reader therefore opens only the manifests that it needs.

The index is stored as one more manifest, so copying, repair and garbage collection need no special
case.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache

from msgspec import UNSET
from msgspec.structs import replace

from unbroken.core.codec.digest import state_root
from unbroken.core.codec.items import ITEM_BYTES
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import (
    CheckpointIndex,
    IndexedPiece,
    Manifest,
    ShardRef,
    StoredPiece,
)
from unbroken.core.tensors.boxes import Box, misfit, whole
from unbroken.store import paths
from unbroken.store.packs.shards import tensor_of

Layout = tuple[ShardRef, ...]


def on_node(shape: Sequence[int], node: int) -> Layout:
    """Return the layout of a piece that one node stores whole."""
    return (ShardRef(*whole(shape), node),)


def make_index(
    pieces: Iterable[tuple[StoredPiece, Layout]],
    ranks: Iterable[tuple[int, ...]],
    packs: Mapping[str, int],
) -> CheckpointIndex:
    """Build an index, storing each distinct layout once."""
    layouts: dict[Layout, int] = {}
    listed = tuple(
        IndexedPiece(
            one.piece, one.size_bytes, one.digest, layouts.setdefault(layout, len(layouts))
        )
        for one, layout in pieces
    )
    return CheckpointIndex(
        pieces=listed, layouts=tuple(layouts), ranks=tuple(ranks), packs=dict(sorted(packs.items()))
    )


def root_of(index: CheckpointIndex) -> str:
    """Return the checkpoint's state root."""
    return state_root((one.piece, one.digest) for one in index.pieces)


def pack_ends(manifests: Iterable[Manifest]) -> dict[str, int]:
    """Return the packs that the manifests need, each with its minimum size."""
    ends: dict[str, int] = {}
    for manifest in manifests:
        for chunk in manifest.chunks:
            ends[chunk.pack] = max(ends.get(chunk.pack, 0), chunk.offset + chunk.stored_bytes)
    return ends


def reindexed(
    last: Manifest, others: Sequence[Manifest], digests: Mapping[str, str] | None = None
) -> Manifest:
    """Update the index in `last`, if it has one, after the `others` were rewritten.

    `digests` are those of changed sharded tensors.
    """
    if last.index is UNSET:
        return last
    unsharded = {
        s.piece.pointer: s
        for m in (*others, last)
        for s in m.pieces
        if s.rank is None and s.piece.offsets is UNSET
    }

    def updated(one: IndexedPiece) -> IndexedPiece:
        if (stored := unsharded.get(one.piece.pointer)) is not None:
            return IndexedPiece(stored.piece, stored.size_bytes, stored.digest, one.layout)
        return replace(one, digest=(digests or {}).get(one.piece.pointer, one.digest))

    pieces, ranks = tuple(map(updated, last.index.pieces)), tuple(m.ranks for m in others)
    return replace(
        last, index=replace(last.index, pieces=pieces, ranks=ranks, packs=pack_ends(others))
    )


def check_index(manifest: Manifest, path: str) -> None:
    """Raise Damaged if a manifest's index contradicts itself."""
    if (index := manifest.index) is UNSET:
        return
    ranks = sorted(rank for of_node in index.ranks for rank in of_node)
    if (
        manifest.partial is UNSET
        or (len(index.ranks), len(ranks)) != (manifest.node, manifest.world_size)
        or ranks != [*range(len(ranks))]
    ):
        raise Damaged(
            path,
            f"the index does not assign each of {manifest.world_size} ranks to one of "
            f"{manifest.node} nodes",
        )
    if not all(map(paths.pack_origin, index.packs)):
        raise Damaged(path, "the index lists a file that is not a pack")
    if len({one.piece.pointer for one in index.pieces}) < len(index.pieces):
        raise Damaged(path, "the index lists a piece twice")
    checked: set[tuple[int, tuple[int, ...]]] = set()
    for one in index.pieces:
        piece, item = one.piece, ITEM_BYTES.get(one.piece.dtype)
        layout = index.layouts[one.layout] if one.layout < len(index.layouts) else ()
        if (
            piece.scope != "logical"
            or piece.offsets is not UNSET
            or (item and math.prod(piece.shape) * item != one.size_bytes)
        ):
            raise Damaged(path, f"the index gives {piece.pointer!r} a wrong scope, offset or size")
        if not layout or (len(layout) > 1 and not item):
            raise Damaged(path, f"the index gives {piece.pointer!r} no valid layout")
        if (one.layout, piece.shape) not in checked and (
            reason := _layout_fault(layout, piece.shape, manifest.node)
        ):
            raise Damaged(path, f"the index of {piece.pointer!r}: {reason}")
        checked.add((one.layout, piece.shape))


def check_against(index: CheckpointIndex, manifests: Sequence[Manifest], name: str) -> None:
    """Raise Damaged unless the index describes these manifests.

    A shard must be neither empty nor its whole tensor. The digests of sharded tensors are not
    checked here, because that needs their data.
    """
    *others, last = manifests
    holders = [{shard.node for shard in layout} for layout in index.layouts]
    listed = {(one.piece, node) for one in index.pieces for node in holders[one.layout]}
    stored = {(tensor_of(s.piece), m.node) for m in manifests for s in m.pieces if s.rank is None}
    has_trivial_shard = any(
        s.piece.shape == s.piece.global_shape or (s.piece.offsets is not UNSET and not s.size_bytes)
        for m in manifests
        for s in m.pieces
    )
    if has_trivial_shard or listed != stored or reindexed(last, others).index != index:
        raise Damaged(name, "its index does not match its manifests")


def _layout_fault(layout: Layout, shape: tuple[int, ...], last_node: int) -> str:
    if any(not 0 <= shard.node <= last_node for shard in layout):
        return "a shard is on a node that does not exist"
    return _tiling_fault(tuple((shard.offsets, shard.shape) for shard in layout), shape)


@lru_cache(256)
def _tiling_fault(
    places: tuple[tuple[tuple[int, ...], tuple[int, ...]], ...], shape: tuple[int, ...]
) -> str:
    """Return why these boxes do not cover a tensor exactly once, or "".

    The result is cached: the layouts of replicas differ only in their nodes, and a large job has
    thousands of them.
    """
    boxes = [Box(*place) for place in places]
    if boxes == [whole(shape)]:
        return ""
    return misfit(whole(shape), boxes) if all(box.volume for box in boxes) else "a shard is empty"
