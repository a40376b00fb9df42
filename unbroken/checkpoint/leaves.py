"""Hash a node's share of each sharded tensor during a save.

A *leaf* is a 1 MiB block of the full tensor's bytes. The committer joins the digests of a tensor's
leaves into one digest, which therefore does not depend on how the tensor is sharded. A `Tiling`
says which node has which shard, and which *spans* (runs of leaves) each node hashes.

A node gets each digest in the cheapest of three ways:

1. A leaf that is exactly a chunk was hashed when it was written. The chunk's id is its digest.
2. Other leaves in this node's rows are hashed in place, in several threads.
3. The rest is assembled first. A leaf that ends in the next node's rows needs that node's bytes.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from functools import cache

from msgspec import UNSET
from msgspec.structs import replace

from unbroken.checkpoint.node_state import NodeState
from unbroken.checkpoint.placement import Placement
from unbroken.core.codec.items import ITEM_BYTES
from unbroken.core.errors import SaveFailed
from unbroken.core.journal.records import Manifest, Piece
from unbroken.core.limits import LEAF_BYTES
from unbroken.core.ports import Buffer
from unbroken.core.tensors.boxes import Box
from unbroken.core.tensors.ownership import Region, Tiling, hash_spans, leaf_digests
from unbroken.store.packs.parts import bytes_of
from unbroken.store.packs.shards import tensor_pointer
from unbroken.store.pipeline import cpu_threads, side_by_side

Fetch = Callable[[int, Sequence[Region]], Buffer | None]
"""Returns `NodeState.read(regions)` of another node, or None to leave the affected leaves to the
committer.
"""


def split_at_leaf(box: Box, tensor: Piece) -> list[Box]:
    """Split rows where a leaf of the global tensor begins.

    From there on the chunks are its leaves, and need no second hash.

    The row is the same for all dtypes wider than a byte, so that a half-precision copy keeps the
    shape of its master.
    """
    if not box.shape or box.shape[1:] != tensor.shape[1:]:
        return [box]
    leaf, row = LEAF_BYTES // min(2, ITEM_BYTES[tensor.dtype]), math.prod(box.shape[1:])
    # A row starts a leaf every `leaf // gcd` rows. If that is 512, and the box begins at row 100,
    # `head` is 412.
    head = -box.offsets[0] % (leaf // math.gcd(leaf, row))
    rest = box.shape[0] - head
    if not head or rest * row < 2 * leaf:
        return [box]
    return [
        Box(box.offsets, (head, *box.shape[1:])),
        Box((box.offsets[0] + head, *box.offsets[1:]), (rest, *box.shape[1:])),
    ]


def hash_leaves(
    placement: Placement, manifest: Manifest, state: NodeState, fetch: Fetch | None
) -> tuple[tuple[int, int, bytes], ...]:
    """Return `Receipt.leaves` for the tensors that this node has stored as shards."""

    def read(node: int, regions: Sequence[Region]) -> list[memoryview] | None:
        if node == manifest.node:
            return [state.read_box(pointer, box) for pointer, box in regions]
        if fetch is None or (data := fetch(node, regions)) is None:
            return None
        ends = [
            0,
            *itertools.accumulate(
                box.volume * ITEM_BYTES[state.tensors[pointer].dtype] for pointer, box in regions
            ),
        ]
        if len(data) != ends[-1]:
            raise SaveFailed(f"node {node} sent {len(data)} bytes, expected {ends[-1]}")
        return [memoryview(data)[start:end] for start, end in itertools.pairwise(ends)]

    found: list[tuple[str, int, bytes]] = []
    in_place: list[tuple[str, int, list[memoryview]]] = []
    assembled: list[tuple[str, Tiling, range]] = []
    for pointer, tiling, span, digests in _runs(placement, manifest):
        if digests:
            found.append((pointer, span.start // LEAF_BYTES, digests))
        elif views := _own_views(state, manifest.node, pointer, tiling, span):
            in_place.append((pointer, span.start // LEAF_BYTES, views))
        else:
            assembled.append((pointer, tiling, span))
    found += side_by_side(
        in_place, lambda run: (*run[:2], b"".join(leaf_digests(run[2]))), cpu_threads()
    )
    found += hash_spans(assembled, read)
    numbers = {piece.pointer: number for number, (piece, _) in enumerate(placement.pieces)}
    return tuple((numbers[pointer], first, digests) for pointer, first, digests in found)


def _runs(placement: Placement, manifest: Manifest) -> Iterator[tuple[str, Tiling, range, bytes]]:
    """Yield the byte ranges that this node owns, each with its leaves' digests if they are chunk
    ids.

    A span that needs another node is not split. That node may be unreachable, and the committer
    makes up only for whole spans.
    """

    @cache
    def tiling_of(form: Piece, layout: int) -> Tiling:
        return Tiling.stored(form, placement.layouts[layout])

    sharded = {
        tensor_pointer(stored.piece)
        for stored in manifest.pieces
        if stored.piece.offsets is not UNSET
    }
    stored_leaves = _stored_leaves(manifest)
    for piece, layout in (pair for pair in placement.pieces if pair[0].pointer in sharded):
        tiling = tiling_of(replace(piece, pointer=""), layout)
        known = stored_leaves.get(piece.pointer, {})
        for span in tiling.spans(piece.pointer, manifest.node):
            if any(tiling.holders[shard] != (manifest.node,) for shard in tiling.needs(span)):
                yield piece.pointer, tiling, span, b""
                continue
            leaves = range(span.start // LEAF_BYTES, -(-span.stop // LEAF_BYTES))
            for _, group in itertools.groupby(leaves, known.__contains__):
                run = list(group)
                part = range(run[0] * LEAF_BYTES, min(span.stop, (run[-1] + 1) * LEAF_BYTES))
                yield piece.pointer, tiling, part, b"".join(known.get(leaf, b"") for leaf in run)


def _own_views(
    state: NodeState, node: int, pointer: str, tiling: Tiling, span: range
) -> list[memoryview]:
    """Return views that make up a byte range of a tensor, or nothing unless this node has stored
    all its rows from memory.
    """
    num_rows, *others = tiling.whole.shape
    row_bytes = tiling.size_bytes // num_rows
    first, end = span.start // row_bytes, -(-span.stop // row_bytes)
    rows = Box((first, *(0 for _ in others)), (end - first, *others))
    if any(tiling.holders[one.shard] != (node,) for one in tiling.overlaps(rows)):
        return []
    views, at = [], first * row_bytes
    for data in map(bytes_of, state.segments(pointer, rows)):
        views.append(data[max(0, span.start - at) : span.stop - at])
        at += len(data)
    return views


def _stored_leaves(manifest: Manifest) -> dict[str, dict[int, bytes]]:
    """Return the chunk ids that are digests of a sharded tensor's leaves, by its pointer and the
    leaf's number.
    """
    found: dict[str, dict[int, bytes]] = {}
    for stored in manifest.pieces:
        piece = stored.piece
        if (
            stored.rank is not None
            or piece.offsets is UNSET
            or piece.global_shape is UNSET
            or piece.shape[1:] != piece.global_shape[1:]
        ):
            continue
        row_bytes = stored.size_bytes // piece.shape[0]
        at, end = piece.offsets[0] * row_bytes, piece.global_shape[0] * row_bytes
        leaves = found.setdefault(tensor_pointer(piece), {})
        for extent in stored.extents:
            chunk = manifest.chunks[extent.chunk]
            if at % LEAF_BYTES == 0 and extent.length == chunk.raw_bytes == min(
                LEAF_BYTES, end - at
            ):
                leaves[at // LEAF_BYTES] = bytes.fromhex(chunk.id)
            at += extent.length
    return found
