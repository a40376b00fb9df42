"""Describe how tensors are sharded over holders (nodes or ranks), and hash them without gathering
them.

A tensor's digest is built from the digests of its *leaves*, the 1 MiB blocks of the full tensor's
bytes, so it is the same on every mesh. A *row* is one index of the first dimension. If node 0 has
rows 0 to 99 and node 1 the rest, a leaf may start in row 99 and end in row 100. It belongs to a
holder of the row that it starts in, here node 0, which fetches the rest of the leaf from node 1.

A `Tiling` says who has which box (rectangular part) of a tensor, in memory or in a checkpoint, and
who hashes which *spans* (runs of leaves). Holders exchange `Layout`s, and each builds the same
`ShardMap` of tilings from them. Both cover only the *logical* pieces: the state that the ranks
share, such as weights, as opposed to the state of one rank.
"""

from __future__ import annotations

import math
import zlib
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import groupby, pairwise
from typing import NamedTuple

import msgspec
import numpy as np
from blake3 import blake3
from msgspec import UNSET
from msgspec.structs import replace

from unbroken.core.codec.digest import digest, join_leaves
from unbroken.core.codec.items import ITEM_BYTES
from unbroken.core.errors import CheckFailed
from unbroken.core.journal.records import Piece, ShardRef
from unbroken.core.limits import LEAF_BYTES, SMALL_PIECE_BYTES
from unbroken.core.ports import Buffer
from unbroken.core.tensors.boxes import Box, flat_range, misfit, whole

SPAN_BYTES = 32 * LEAF_BYTES
"""The most that a holder assembles at a time."""

DIGEST_BYTES = 32

ShardKey = tuple[str, Box]
Region = tuple[str, Box]
"""A tensor's pointer and a box of it."""

Names = tuple[tuple[Piece, tuple[str, ...]], ...]
Boxes = tuple[tuple[Box, ...], ...]

ReadShard = Callable[[Box, int, int], Buffer]
"""Returns the bytes [start, end) of the shard with this box."""

ReadRegions = Callable[[int, Sequence[Region]], Sequence[Buffer] | None]
"""Returns the bytes of regions that one holder has, or None if it cannot be reached."""


def whole_piece(piece: Piece) -> Piece:
    """Return the description of the full tensor that a shard belongs to.

    Other pieces are returned unchanged.
    """
    return (
        piece
        if piece.global_shape is UNSET
        else replace(piece, shape=piece.global_shape, offsets=UNSET, global_shape=UNSET)
    )


def shard_piece(piece: Piece, box: Box) -> Piece:
    """Return the description of one box of a full tensor."""
    return replace(piece, shape=box.shape, offsets=box.offsets, global_shape=piece.shape)


def shard_key(piece: Piece) -> ShardKey:
    """Return a piece's pointer and box.

    An unsharded piece is one shard, and so is a tensor without elements.
    """
    shape = piece.global_shape or piece.shape
    return piece.pointer, whole(shape) if piece.offsets is UNSET or 0 in shape else Box(
        piece.offsets, piece.shape
    )


class Layout(NamedTuple):
    """The logical pieces of one holder, in groups that differ only in their pointers.

    Attributes:
        names: Each group's description and pointers. They are usually the same for all holders, and
            then need not be sent.
        boxes: The shards that the holder has of each group's tensors.
    """

    names: Names
    boxes: Boxes

    @classmethod
    def of(cls, pieces: Iterable[Piece]) -> Layout:
        held: defaultdict[Piece, set[Box]] = defaultdict(set)
        for piece in pieces:
            if piece.scope == "logical":
                held[whole_piece(piece)].add(shard_key(piece)[1])
        groups: defaultdict[tuple[Piece, tuple[Box, ...]], list[str]] = defaultdict(list)
        for piece in sorted(held, key=lambda piece: piece.pointer):
            groups[replace(piece, pointer=""), tuple(sorted(held[piece]))].append(piece.pointer)
        return cls(
            tuple((piece, tuple(pointers)) for (piece, _), pointers in groups.items()),
            tuple(boxes for _, boxes in groups),
        )

    @property
    def names_digest(self) -> str:
        return digest(msgspec.msgpack.encode(self.names))


class Overlap(NamedTuple):
    """The part `common` of a shard, which lies within the shard's bytes [start, end)."""

    shard: Box
    common: Box
    start: int
    end: int


class Tiling:
    """How the pieces of one group are cut into shards.

    Attributes:
        piece: Their description, without a pointer.
        holders: The holders of each shard.
        size_bytes: The size of each full tensor. It is 0 for values that are not tensors, which are
            never divided.
    """

    def __init__(self, piece: Piece, holders: Mapping[Box, tuple[int, ...]]) -> None:
        self.piece = piece
        self.whole = whole(piece.shape)
        self.holders = {
            box: found for box, found in holders.items() if box.volume or box == self.whole
        }
        self._item = ITEM_BYTES.get(piece.dtype, 0)
        self.size_bytes = self.whole.volume * self._item
        self._eligible: dict[int, list[tuple[int, range, Sequence[int]]]] = {}

    @classmethod
    def stored(cls, piece: Piece, shards: Iterable[ShardRef]) -> Tiling:
        """Return the tiling of a tensor in a checkpoint, where each box has one holder: the node
        that writes it.
        """
        return cls(piece, {Box(shard.offsets, shard.shape): (shard.node,) for shard in shards})

    @property
    def all_spans(self) -> list[range]:
        """The byte ranges of all holders, in order."""
        return [span for span, _ in self._spans]

    @property
    def is_sharded(self) -> bool:
        return self.whole not in self.holders

    def spans(self, pointer: str, holder: int) -> list[range]:
        """Return the byte ranges of one tensor that this holder hashes.

        They start at leaf boundaries.
        """
        if holder not in self._eligible:
            self._eligible[holder] = [
                (number, span, among)
                for number, (span, among) in enumerate(self._spans)
                if holder in among
            ]
        # The replicas take the spans in turn. The pointer's CRC chooses who begins, so that the
        # tensors with a single span do not all go to the same holder.
        turn = zlib.crc32(pointer.encode(errors="replace"))
        return [
            span
            for number, span, among in self._eligible[holder]
            if among[(turn + number) % len(among)] == holder
        ]

    def overlaps(self, want: Box) -> list[Overlap]:
        """Return the parts of shards that make up a box. Raises ValueError if some are missing."""
        shards: Iterable[Box] = self.holders
        if self.is_sharded:
            rows, bands = self._bands
            near = bands[bisect_right(rows, want.offsets[0]) - 1 : bisect_left(rows, want.ends[0])]
            shards = dict.fromkeys(box for band in near for box in band)
        found = []
        for shard in shards:
            if common := shard.common(want):
                strides = self._strides(shard)
                start = sum(
                    (at - base) * stride
                    for at, base, stride in zip(common.offsets, shard.offsets, strides, strict=True)
                )
                last = start + sum(
                    (length - 1) * stride
                    for length, stride in zip(common.shape, strides, strict=True)
                )
                found.append(Overlap(shard, common, start, last + self._item))
        if sum(one.common.volume for one in found) != want.volume:
            raise ValueError(f"the shards do not cover {list(want.shape)} at {list(want.offsets)}")
        return found

    def boxes(self, span: range) -> list[Box]:
        """Return the boxes whose bytes, one after another, are this byte range of the tensor."""
        return flat_range(self.piece.shape, span.start // self._item, span.stop // self._item)

    def assemble(self, boxes: Sequence[Box], read: ReadShard) -> memoryview:
        """Return the bytes of these boxes, one after another.

        Nothing is copied if they are one range of one shard.
        """
        parts = [self.overlaps(box) for box in boxes]
        flat = [one for found in parts for one in found]
        size = sum(box.volume for box in boxes) * self._item
        if len({one.shard for one in flat}) == 1 and flat[-1].end - flat[0].start == size:
            return memoryview(read(flat[0].shard, flat[0].start, flat[-1].end))
        out, at = np.empty(size, np.uint8), 0
        for box, found in zip(boxes, parts, strict=True):
            target = out[at : at + box.volume * self._item].reshape(*box.shape, self._item)
            at += target.size
            for shard, common, start, end in found:
                strides = (*self._strides(shard), 1)
                target[common.slices(box)] = np.ndarray(
                    (*common.shape, self._item), np.uint8, read(shard, start, end), strides=strides
                )
        return out.data

    def hash_leaves(self, span: range, read: ReadShard) -> bytes:
        """Return the concatenated digests of the leaves in a byte range.

        `read` is called once for each overlap of each of its boxes.
        """
        return b"".join(leaf_digests(self.assemble([box], read) for box in self.boxes(span)))

    def needs(self, span: range) -> dict[Box, range]:
        """Return the bytes of each shard that lie in a byte range of the tensor.

        They are always contiguous in the shard.
        """
        found: dict[Box, range] = {}
        for box in self.boxes(span):
            for shard, _, start, end in self.overlaps(box):
                found[shard] = range(found[shard].start if shard in found else start, end)
        return found

    def sources(self, shard: Box, reader: int) -> list[int]:
        """Return a shard's holders, nearest to `reader` first."""
        return sorted(self.holders[shard], key=lambda holder: abs(holder - reader))

    def _strides(self, shard: Box) -> list[int]:
        return [math.prod(shard.shape[dim + 1 :]) * self._item for dim in range(len(shard.shape))]

    @cached_property
    def _bands(self) -> tuple[list[int], list[list[Box]]]:
        """The rows at which a shard starts, and for each its *band*: the shards that cover it."""
        rows = sorted({0, *(box.offsets[0] for box in self.holders)})
        bands: list[list[Box]] = [[] for _ in rows]
        for box in self.holders:
            for band in bands[bisect_left(rows, box.offsets[0]) : bisect_left(rows, box.ends[0])]:
                band.append(box)
        return rows, bands

    @cached_property
    def _spans(self) -> list[tuple[range, Sequence[int]]]:
        """The tensor's byte ranges, each with the holders who take turns to own it."""

        def holders_of(boxes: Iterable[Box]) -> list[int]:
            return sorted({holder for box in boxes for holder in self.holders[box]})

        size = self.size_bytes
        # The holders do not take turns for a small, unsharded piece: its first holder owns it.
        if size <= SMALL_PIECE_BYTES and not self.is_sharded:
            return [(range(size), self.holders[self.whole][:1])]
        if size <= LEAF_BYTES:  # a single leaf cannot be divided
            return [(range(size), holders_of(self.holders))]
        # Consecutive bands with the same holders form one range, from its first leaf boundary on.
        starts, owners = [], []
        for among, bands in groupby(
            zip(*self._bands, strict=True), key=lambda band: holders_of(band[1])
        ):
            first_byte = next(bands)[0] * (size // self.piece.shape[0])
            starts.append(min(size, first_byte + -first_byte % LEAF_BYTES))
            owners.append(among)
        spans: list[tuple[range, Sequence[int]]] = []
        for start, end, among in zip(starts, [*starts[1:], size], owners, strict=True):
            if start < end:
                # The range's last leaf may reach into the next band, so it gets its own span.
                last = end if end == size else end - LEAF_BYTES
                # Each holder gets an equal share of the range, rounded up to whole leaves.
                step = min(SPAN_BYTES, -(-(end - start) // (len(among) * LEAF_BYTES)) * LEAF_BYTES)
                spans += [
                    (range(*ends), among)
                    for ends in pairwise(sorted({*range(start, last, step), last, end}))
                ]
        return spans


class ShardMap:
    """Where each logical piece of a state is. The state is the union of all holders' pieces.

    Costs one step per holder and group, not per holder and tensor.

    Args:
        layouts: The layout of each holder.
        complete: Require that the shards cover each tensor.

    Raises:
        CheckFailed: The holders describe a piece differently, or its shards overlap or leave gaps.
    """

    def __init__(self, layouts: Mapping[int, Layout], *, complete: bool = True) -> None:
        # This maps a group (description, pointers) to a list of (holder, the holder's boxes).
        groups: defaultdict[tuple[Piece, tuple[str, ...]], list[tuple[int, tuple[Box, ...]]]] = (
            defaultdict(list)
        )
        for holder, layout in sorted(layouts.items()):
            for name, boxes in zip(*layout, strict=True):
                groups[name].append((holder, boxes))
        numbered = [(piece, held) for (piece, _), held in groups.items()]
        # Holders may group the pointers differently, so a pointer can be in several groups.
        # Pointers that are in the same groups share one tiling.
        membership: defaultdict[str, tuple[int, ...]] = defaultdict(tuple)
        for number, (_, pointers) in enumerate(groups):
            for pointer in pointers:
                membership[pointer] += (number,)
        made: dict[tuple[int, ...], Tiling] = {}
        for pointer, numbers in membership.items():
            if numbers not in made:
                made[numbers] = _tiling(pointer, [numbered[number] for number in numbers], complete)
        self.tilings = {pointer: made[membership[pointer]] for pointer in sorted(membership)}

    def piece(self, pointer: str) -> Piece:
        """Return the description of a full piece."""
        return replace(self.tilings[pointer].piece, pointer=pointer)

    def share(self, holder: int) -> Iterator[tuple[str, Tiling, range]]:
        """Yield the byte ranges that this holder owns, in pointer order.

        The range is empty for a value that is not a tensor.
        """
        return (
            (pointer, tiling, span)
            for pointer, tiling in self.tilings.items()
            for span in tiling.spans(pointer, holder)
        )

    def fingerprints(self, digests: Mapping[ShardKey, str]) -> dict[str, str]:
        """Reduce one holder's shard digests to one digest per set of replicas.

        Holders must agree wherever they have the same key.
        """
        sets: defaultdict[tuple[int, ...], list[tuple[ShardKey, str]]] = defaultdict(list)
        for (pointer, box), value in sorted(digests.items()):
            if len(holders := self.tilings[pointer].holders.get(box, ())) > 1:
                sets[holders].append(((pointer, box), value))
        encode = msgspec.msgpack.encode
        return {
            digest(encode(holders))[:16]: digest(encode(found)) for holders, found in sets.items()
        }


def disagreements(fingerprints: Iterable[Mapping[str, str]]) -> dict[int, int]:
    """Map each holder whose replicas differ from an earlier holder's to that earlier holder."""
    first: dict[str, tuple[int, str]] = {}
    found = {}
    for holder, table in enumerate(fingerprints):
        for key, value in table.items():
            other, expected = first.setdefault(key, (holder, value))
            if value != expected:
                found[holder] = other
    return found


def hash_spans(
    spans: Iterable[tuple[str, Tiling, range]], read: ReadRegions
) -> Iterator[tuple[str, int, bytes]]:
    """Yield the pointer, first leaf and leaf digests of each span.

    Spans that need an unreachable holder are left out.

    Holds less than twice SPAN_BYTES at a time, and makes one call per holder for them.
    """
    batch: list[tuple[str, Tiling, range]] = []
    size = 0
    for pointer, tiling, span in spans:
        batch.append((pointer, tiling, span))
        size += len(span)
        if size >= SPAN_BYTES:
            yield from _hash_batch(batch, read)
            batch, size = [], 0
    yield from _hash_batch(batch, read)


def leaf_digests(blocks: Iterable[memoryview]) -> Iterator[bytes]:
    """Yield the digest of each leaf of the concatenated blocks.

    No bytes at all count as one empty leaf.
    """
    hasher, filled = blake3(), 0
    for block in blocks:
        at = 0
        while at < len(block):
            if filled == LEAF_BYTES:
                yield hasher.digest()
                hasher, filled = blake3(), 0
            part = block[at : at + LEAF_BYTES - filled]
            hasher.update(part)
            at, filled = at + len(part), filled + len(part)
    yield hasher.digest()


def tensor_digest(spans: Iterable[tuple[int, bytes]]) -> str:
    """Return a tensor's digest from the position and the leaf digests of each of its spans."""
    leaves = b"".join(digests for _, digests in sorted(spans))
    if len(leaves) == DIGEST_BYTES:
        return join_leaves([leaves])
    # `join_leaves` concatenates two or more digests, so they need not be split one by one.
    return join_leaves([leaves[:DIGEST_BYTES], leaves[DIGEST_BYTES:]])


def _hash_batch(
    batch: Sequence[tuple[str, Tiling, range]], read: ReadRegions
) -> Iterator[tuple[str, int, bytes]]:
    overlaps = [
        [one for box in tiling.boxes(span) for one in tiling.overlaps(box)]
        for _, tiling, span in batch
    ]
    wanted: defaultdict[int, list[Region]] = defaultdict(list)
    for (pointer, tiling, _), found in zip(batch, overlaps, strict=True):
        for one in found:
            wanted[tiling.holders[one.shard][0]].append((pointer, one.common))
    data: dict[Region, Buffer] = {}
    for holder, regions in wanted.items():
        if (answer := read(holder, regions)) is not None:
            data.update(zip(regions, answer, strict=True))
    for (pointer, tiling, span), found in zip(batch, overlaps, strict=True):
        if all((pointer, one.common) in data for one in found):
            # A span is contiguous in each shard.
            parts = {(one.shard, one.start, one.end): data[pointer, one.common] for one in found}
            yield (
                pointer,
                span.start // LEAF_BYTES,
                tiling.hash_leaves(span, lambda *part: parts[part]),  # noqa: B023
            )


def _tiling(
    pointer: str, groups: Sequence[tuple[Piece, list[tuple[int, tuple[Box, ...]]]]], complete: bool
) -> Tiling:
    piece = groups[0][0]
    holders: defaultdict[Box, list[int]] = defaultdict(list)
    for other, held in groups:
        if (other.dtype, other.shape) != (piece.dtype, piece.shape):
            forms = f"{piece.dtype}{list(piece.shape)} and {other.dtype}{list(other.shape)}"
            raise CheckFailed(
                f"replicas have diverged: the ranks hold different tensors as {pointer}, {forms}"
            )
        for holder, boxes in held:
            for box in boxes:
                holders[box].append(holder)
    if complete and (reason := misfit(whole(piece.shape), holders)):
        raise CheckFailed(f"the ranks' shards do not make up {pointer}: {reason}")
    return Tiling(piece, {box: tuple(sorted(found)) for box, found in holders.items()})
