"""Hash sharded tensors without gathering them.

A tensor's digest is built from the 1 MiB leaves of the global tensor, so it is the same on every mesh. A leaf is hashed by a node that
holds part of its first row. That node fetches the rest of the leaf from the other nodes.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property

from blake3 import blake3

from unbroken.core.boxes import Box, flat_range
from unbroken.core.codec.digest import join_leaves
from unbroken.core.limits import LEAF_BYTES
from unbroken.core.ports import Buffer
from unbroken.core.records import ShardRef
from unbroken.store.packs.ranges import join

Region = tuple[str, Box]
"""A tensor's pointer and a box of it."""

ReadRegions = Callable[[int, Sequence[Region]], Sequence[Buffer] | None]
"""Returns the bytes of regions that one node holds, or None if that node cannot be reached."""

DIGEST_BYTES = 32
_RUN_LEAVES = 16
_BATCH_LEAVES = 48


@dataclass(frozen=True)
class LeafRun:
    """`count` consecutive leaves, starting at leaf `first`, that `node` hashes. The other fields describe the tensor."""

    node: int
    first: int
    count: int
    shape: tuple[int, ...]
    item_bytes: int
    shards: Sequence[ShardRef]

    @cached_property
    def blocks(self) -> list[tuple[Box, list[tuple[int, Box]]]]:
        """The boxes that make up the leaves, in byte order. Each comes with its fragments and the nodes that hold them."""
        per_leaf = LEAF_BYTES // self.item_bytes
        end = min(math.prod(self.shape), (self.first + self.count) * per_leaf)
        return [
            (box, [(shard.node, common) for shard in self.shards if (common := box.common(Box(shard.offsets, shard.shape)))])
            for box in flat_range(self.shape, self.first * per_leaf, end)
        ]


def leaf_runs(shape: tuple[int, ...], item_bytes: int, shards: Sequence[ShardRef]) -> list[LeafRun]:
    """Assign each leaf of a tensor to one node. Nodes that share the same rows get equal parts of those rows' leaves.

    The tensor must have at least one dimension and one element, and the shards must tile it.
    """
    row_bytes = math.prod(shape[1:]) * item_bytes
    edges = sorted({shape[0], *(shard.offsets[0] for shard in shards)})
    position = {edge: i for i, edge in enumerate(edges)}
    holders: list[list[int]] = [[] for _ in edges[1:]]
    for shard in shards:
        for band in range(position[shard.offsets[0]], position[shard.offsets[0] + shard.shape[0]]):
            holders[band].append(shard.node)
    runs = []
    for rows, nodes in zip(itertools.pairwise(edges), holders, strict=True):
        first, stop = (-(-row * row_bytes // LEAF_BYTES) for row in rows)
        for i, node in enumerate(nodes):
            start, end = (first + (stop - first) * k // len(nodes) for k in (i, i + 1))
            if start < end:  # the last leaf may reach into the next rows, so it gets its own run
                cuts = [*range(start, end - 1, _RUN_LEAVES), end - 1, end]
                runs += [LeafRun(node, a, b - a, shape, item_bytes, shards) for a, b in itertools.pairwise(cuts)]
    return runs


def hash_runs(runs: Iterable[tuple[str, LeafRun]], read: ReadRegions) -> Iterator[tuple[str, int, bytes]]:
    """Yield the pointer, first leaf and concatenated leaf digests of each run. Runs that need an unreachable node are left out.

    Holds at most 64 MiB at a time, and makes one call per node for them.
    """
    batch: list[tuple[str, LeafRun]] = []
    num_leaves = 0
    for pointer, run in runs:
        batch.append((pointer, run))
        num_leaves += run.count
        if num_leaves >= _BATCH_LEAVES:
            yield from _hash_batch(batch, read)
            batch, num_leaves = [], 0
    yield from _hash_batch(batch, read)


def tensor_digest(runs: Iterable[tuple[int, bytes]]) -> str:
    """Return a tensor's digest from the first leaf and the leaf digests of all its runs."""
    leaves = b"".join(digests for _, digests in sorted(runs))
    return join_leaves([leaves[at : at + DIGEST_BYTES] for at in range(0, len(leaves), DIGEST_BYTES)])


def _hash_batch(batch: Sequence[tuple[str, LeafRun]], read: ReadRegions) -> Iterator[tuple[str, int, bytes]]:
    wanted: dict[int, list[Region]] = {}
    for pointer, run in batch:
        for _, fragments in run.blocks:
            for node, box in fragments:
                wanted.setdefault(node, []).append((pointer, box))
    data: dict[Region, Buffer] = {}
    for node, regions in wanted.items():
        if (found := read(node, regions)) is not None:
            data.update(zip(regions, found, strict=True))
    for pointer, run in batch:
        if all((pointer, box) in data for _, fragments in run.blocks for _, box in fragments):
            blocks = (join(block, [(box, data[pointer, box]) for _, box in fragments], run.item_bytes) for block, fragments in run.blocks)
            yield pointer, run.first, b"".join(_leaf_digests(blocks))


def _leaf_digests(blocks: Iterable[memoryview]) -> Iterator[bytes]:
    hasher, filled = blake3(), 0
    for block in blocks:
        at = 0
        while at < len(block):
            part = block[at : at + LEAF_BYTES - filled]
            hasher.update(part)
            at, filled = at + len(part), filled + len(part)
            if filled == LEAF_BYTES:
                yield hasher.digest()
                hasher, filled = blake3(), 0
    if filled:
        yield hasher.digest()
