"""Read boxes (rectangular regions) of tensors from a checkpoint that several nodes wrote.

After a change of the world size, for example, a rank's new shard may span two stored shards.
`ShardReader.fragments` finds the two overlaps, and `assemble` reads and joins them. Only the
manifests and chunks that hold the boxes are fetched.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from typing import NamedTuple

from msgspec import UNSET

from unbroken.core.codec.items import ITEM_BYTES
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import CheckpointIndex, Manifest, StoredPiece
from unbroken.core.ports import Buffer, Tier
from unbroken.core.tensors.boxes import Box, misfit, whole
from unbroken.core.tensors.ownership import Region, Tiling, hash_spans, tensor_digest
from unbroken.store.packs.loading import (
    AHEAD_BYTES,
    OWN_PAGES_BYTES,
    READ_THREADS,
    Chunks,
    allocate,
    check_claim,
    read_pieces,
)
from unbroken.store.packs.manifests import is_cut_at_leaves
from unbroken.store.packs.ranges import cut, join, spans
from unbroken.store.packs.shards import box_of, tensor_pointer
from unbroken.store.pipeline import side_by_side

HELD_BYTES = 2 << 30
"""The most that `preload` keeps in memory. The rest is read and verified again when it is used."""


class Fragment(NamedTuple):
    """The wanted `box` of a stored piece that lies at `place`.

    Both are in the coordinates of the global tensor.
    """

    node: int
    stored: StoredPiece
    place: Box
    box: Box


class NodeManifest(NamedTuple):
    """An open manifest.

    `pieces` has its logical pieces by pointer, with shards under the pointer of their tensor.
    """

    manifest: Manifest
    chunks: Chunks
    pieces: dict[str, list[StoredPiece]]


class _Span(NamedTuple):
    """The bytes from `start` on of a chunk, and where they go.

    If `is_direct`, the whole chunk is read there by any thread.
    """

    number: int
    start: int
    target: memoryview
    is_direct: bool


class ShardReader:
    """Reads from the manifests that `load` returns by node number.

    All data is verified, and errors are Damaged. Not thread-safe.
    """

    def __init__(self, tier: Tier, load: Callable[[int], Manifest]) -> None:
        self._tier = tier
        self._load = load
        self._nodes: dict[int, NodeManifest] = {}
        self._held: dict[tuple[int, int], bytes] = {}
        self._held_bytes = 0

    def node(self, number: int) -> NodeManifest:
        """Return a node's manifest, loading it on first use."""
        if number not in self._nodes:
            manifest = self._load(number)
            pieces: dict[str, list[StoredPiece]] = {}
            for stored in manifest.pieces:
                if stored.rank is None:
                    pieces.setdefault(tensor_pointer(stored.piece), []).append(stored)
            self._nodes[number] = NodeManifest(manifest, Chunks(self._tier, manifest), pieces)
        return self._nodes[number]

    def fragments(self, nodes: Iterable[int], region: Region, where: str) -> list[Fragment]:
        """Find the pieces on `nodes` that make up a region.

        Raises Damaged, naming the file `where`, if they do not tile it.
        """
        pointer, box = region
        found = []
        for node in nodes:
            for stored in self.node(node).pieces.get(pointer, ()):
                place = box_of(stored.piece) or whole(stored.piece.shape)
                if common := place.common(box):
                    found.append(Fragment(node, stored, place, common))
        if reason := misfit(box, (one.box for one in found)):
            raise Damaged(where, f"tensor {pointer!r}: {reason}")
        return found

    def preload(self, fragments: Iterable[Fragment]) -> None:
        """Read and verify the chunks of these fragments, and keep up to HELD_BYTES of them for
        `read`.
        """
        for node, group in itertools.groupby(
            sorted(fragments, key=_position), key=lambda one: one.node
        ):
            own, (manifest, chunks, _) = list(group), self.node(node)
            for _ in read_pieces(
                self._tier,
                manifest,
                [one.stored for one in own if one.stored.derived_from is not UNSET],
            ):
                pass
            numbers = self._missing(own)
            with chunks.foreseen(numbers):
                for number in numbers:
                    data = chunks.get(number).data
                    if self._held_bytes + len(data) <= HELD_BYTES:
                        self._held[node, number] = bytes(data)
                        self._held_bytes += len(data)

    def read(self, fragments: Sequence[Fragment]) -> Iterator[tuple[int, memoryview]]:
        """Yield each fragment's position in `fragments` and its bytes, in storage order."""
        in_order = sorted(enumerate(fragments), key=lambda pair: _position(pair[1]))
        for node, group in itertools.groupby(in_order, key=lambda pair: pair[1].node):
            manifest, chunks, _ = self.node(node)
            # Read a piece whole if it is derived from a float32 master, or if it is large, wanted
            # in full and can be read in place. Of the others, read only the wanted rows.
            entire: dict[str, list[tuple[int, Fragment]]] = {}
            by_rows = []
            for i, one in group:
                is_direct = (
                    one.box == one.place
                    and one.stored.size_bytes >= OWN_PAGES_BYTES
                    and not self._held
                )
                if one.stored.derived_from is not UNSET or (
                    is_direct and is_cut_at_leaves(one.stored, manifest.chunks)
                ):
                    entire.setdefault(one.stored.piece.pointer, []).append((i, one))
                else:
                    by_rows.append((i, one))
            if entire:
                for stored, data in read_pieces(
                    self._tier, manifest, [same[0][1].stored for same in entire.values()]
                ):
                    for i, one in entire[stored.piece.pointer]:
                        yield i, join(one.box, [(one.place, data)], ITEM_BYTES[stored.piece.dtype])
            with chunks.foreseen(self._missing(one for _, one in by_rows)):
                yield from zip(
                    (i for i, _ in by_rows),
                    self._read_rows(node, [one for _, one in by_rows]),
                    strict=True,
                )

    def assemble(
        self, wanted: Sequence[tuple[Box, Sequence[Fragment]]]
    ) -> Iterator[tuple[int, memoryview]]:
        """Yield each box's position in `wanted` and its bytes, as soon as all its fragments are
        read.
        """
        yield from (
            (i, memoryview(b"")) for i, (_, fragments) in enumerate(wanted) if not fragments
        )
        flat = [(i, one) for i, (_, fragments) in enumerate(wanted) for one in fragments]
        arrived: dict[int, list[tuple[Box, Buffer]]] = {}
        for position, data in self.read([one for _, one in flat]):
            i, one = flat[position]
            arrived.setdefault(i, []).append((one.box, data))
            if len(arrived[i]) == len(wanted[i][1]):
                yield i, join(wanted[i][0], arrived.pop(i), ITEM_BYTES[one.stored.piece.dtype])

    def check_claims(self, fragments: Iterable[Fragment]) -> None:
        """Validate the sizes that the manifests declare, before memory is allocated for them."""
        for one in fragments:
            if one.stored.derived_from is UNSET:
                check_claim(one.stored, self.node(one.node).chunks)

    def read_regions(self, node: int, regions: Sequence[Region]) -> list[Buffer]:
        """Return the bytes of regions that one node stores."""
        found = dict(
            self.assemble(
                [
                    (region[1], self.fragments([node], region, f"manifest of node {node}"))
                    for region in regions
                ]
            )
        )
        return [found[i] for i in range(len(regions))]

    def sharded_digests(self, index: CheckpointIndex) -> dict[str, str]:
        """Recompute the digests of all sharded tensors from the stored data, by pointer."""
        tilings = (
            (one.piece.pointer, Tiling.stored(one.piece, index.layouts[one.layout]))
            for one in index.pieces
            if self.node(index.layouts[one.layout][0].node)
            .pieces[one.piece.pointer][0]
            .piece.offsets
            is not UNSET
        )
        spans = (
            (pointer, tiling, span) for pointer, tiling in tilings for span in tiling.all_spans
        )
        by_tensor = itertools.groupby(
            hash_spans(spans, self.read_regions), key=lambda hashed: hashed[0]
        )
        return {
            pointer: tensor_digest(hashed[1:] for hashed in group) for pointer, group in by_tensor
        }

    def _read_rows(self, node: int, fragments: Sequence[Fragment]) -> Iterator[memoryview]:
        """Yield the bytes of one node's fragments in order.

        Threads read ahead, straight into the memory of the rows.
        """
        chunks = self.node(node).chunks
        ranges = [list(spans(one.stored, one.place, one.box)) for one in fragments]
        sizes = [sum(end - start for _, start, end in of_one) for of_one in ranges]
        uses = Counter(number for of_one in ranges for number, _, _ in of_one)
        allocated: dict[int, memoryview] = {}

        def targets() -> Iterator[_Span]:
            for position, size in enumerate(sizes):
                rows = allocated[position] = allocate(size)
                for number, start, end in ranges[position]:
                    is_direct = (
                        end - start == chunks.refs[number].raw_bytes
                        and uses[number] == 1
                        and (node, number) not in self._held
                    )
                    yield _Span(number, start, rows[: end - start], is_direct)
                    rows = rows[end - start :]

        def read(span: _Span) -> _Span:
            if span.is_direct:
                chunks.into(span.number, span.target)
            return span

        with closing(
            side_by_side(targets(), read, READ_THREADS if sum(sizes) >= AHEAD_BYTES else 1)
        ) as arrived:
            for position, one in enumerate(fragments):
                for number, start, target, is_direct in itertools.islice(
                    arrived, len(ranges[position])
                ):
                    if not is_direct:
                        target[:] = memoryview(
                            self._held.get((node, number)) or chunks.get(number).data
                        )[start : start + len(target)]
                rows = allocated.pop(position, memoryview(b""))
                yield (
                    rows
                    if one.box.shape[1:] == one.place.shape[1:]
                    else cut(rows, one.place, one.box, ITEM_BYTES[one.stored.piece.dtype])
                    .reshape(-1)
                    .data
                )

    def _missing(self, fragments: Iterable[Fragment]) -> list[int]:
        """Return the numbers of the chunks that fragments of one node need and that are not
        preloaded.
        """
        needed = {
            (one.node, number)
            for one in fragments
            for number, _, _ in spans(one.stored, one.place, one.box)
        }
        return sorted(number for node, number in needed if (node, number) not in self._held)


def _position(one: Fragment) -> tuple[int, int]:
    return one.node, one.stored.extents[0].chunk if one.stored.extents else -1
