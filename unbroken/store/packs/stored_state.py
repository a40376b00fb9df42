"""Read a committed checkpoint of any format as global tensors, whichever nodes wrote it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from msgspec import UNSET

from unbroken.core.codec.digest import digest
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import (
    CheckpointIndex,
    CommitEntry,
    Manifest,
    Piece,
    ShardRef,
    StoredPiece,
)
from unbroken.core.ports import Buffer, Tier
from unbroken.core.tensors.boxes import Box, whole
from unbroken.store.packs.index import Layout, on_node
from unbroken.store.packs.layout import is_large
from unbroken.store.packs.loading import assemble, read_pieces
from unbroken.store.packs.manifests import load_manifest, load_manifests
from unbroken.store.packs.shard_reader import Fragment, ShardReader
from unbroken.store.packs.shards import box_of, merged, tensor_of, tensor_pointer


class StoredState:
    """An open checkpoint, for reading whole tensors, boxes of them, or one rank's own state.

    If it has an index, a node's manifest is read only when its data is needed. Not thread-safe.

    Everything returned is verified. The constructor and all methods raise Damaged, naming the file.

    Args:
        tier: The storage of the run.
        commit: The checkpoint.
        index: Stands in for the index of a format 3 checkpoint, all of whose manifests are read
            otherwise.
        manifests: All manifests of the commit, if the caller has loaded them.

    Attributes:
        pieces: The logical pieces by pointer. A sharded tensor appears once, with its global shape
            and digest.
        world_size: The number of ranks that saved it.
    """

    def __init__(
        self,
        tier: Tier,
        commit: CommitEntry,
        index: CheckpointIndex | None = None,
        manifests: Sequence[Manifest] = (),
    ) -> None:
        self.commit = commit
        self._tier = tier
        if not manifests and index is None and commit.indexed is UNSET:
            manifests = load_manifests(tier, commit)
        self.shards = ShardReader(
            tier, lambda node: manifests[node] if manifests else _load(tier, commit, node)
        )
        if commit.indexed is not UNSET:
            stored_index = self.shards.node(len(commit.manifests) - 1).manifest.index
            assert stored_index is not UNSET, "load_manifest checks this"
            index = stored_index
        self._layouts: dict[str, Layout] = {}
        if index is not None:
            listed = [
                StoredPiece(
                    piece=one.piece, size_bytes=one.size_bytes, digest=one.digest, extents=()
                )
                for one in index.pieces
            ]
            self._layouts = {one.piece.pointer: index.layouts[one.layout] for one in index.pieces}
        elif manifests[0].partial is UNSET:
            listed = [stored for stored in manifests[0].pieces if stored.rank is None]
        else:
            listed = merged(
                stored
                for manifest in manifests
                for stored in manifest.pieces
                if stored.rank is None
            )
            self._layouts = _layouts_of(manifests)
        self.pieces = {stored.piece.pointer: stored for stored in listed}
        ranks = [manifest.ranks for manifest in manifests] if index is None else index.ranks
        self._node_of_rank = {rank: node for node, of_node in enumerate(ranks) for rank in of_node}
        self.world_size = len(self._node_of_rank)

    def layout(self, pointer: str) -> Layout:
        """Return the boxes of a logical piece and the nodes that store them."""
        return self._layouts.get(pointer) or on_node(self.pieces[pointer].piece.shape, 0)

    def locate(self, pointer: str) -> tuple[int, StoredPiece] | None:
        """Return the node and manifest entry of a logical piece, or None if it is stored
        as shards.
        """
        if not self._layouts:
            return 0, self.pieces[pointer]
        node = self._layouts[pointer][0].node
        first = self._checked(node, pointer)[0]
        return (node, first) if first.piece.offsets is UNSET else None

    def get(self, pointer: str) -> Buffer:
        """Return the bytes of one logical piece. `read` is faster for many large ones."""
        if (
            (found := self.locate(pointer))
            and not is_large(found[1].size_bytes)
            and found[1].derived_from is UNSET
        ):
            return assemble(found[1], self.shards.node(found[0]).chunks)
        ((_, data),) = self.read([pointer])
        return data

    def read(self, pointers: Iterable[str]) -> Iterator[tuple[StoredPiece, Buffer]]:
        """Yield whole logical pieces with their bytes, in storage order.

        A sharded tensor is in memory twice while it is joined.
        """
        by_node: dict[int, list[StoredPiece]] = {}
        sharded = []
        for pointer in pointers:
            if found := self.locate(pointer):
                by_node.setdefault(found[0], []).append(found[1])
            else:
                sharded.append(pointer)
        for node, wanted in by_node.items():
            yield from read_pieces(self._tier, self.shards.node(node).manifest, wanted)
        for pointer in sorted(sharded):
            ((stored, data),) = self.read_boxes({pointer: whole(self.pieces[pointer].piece.shape)})
            if self.commit.indexed is not UNSET and digest(data) != stored.digest:
                raise Damaged(
                    self.commit.manifests[-1].path, f"tensor {pointer} does not match its digest"
                )
            yield stored, data

    def read_boxes(self, boxes: Mapping[str, Box]) -> Iterator[tuple[StoredPiece, memoryview]]:
        """Yield each tensor with the bytes of its box, in storage order.

        Reads only the chunks that hold the boxes' rows.
        """
        pointers = list(boxes)
        wanted = [(box, self.fragments(pointer, box)) for pointer, box in boxes.items()]
        self.shards.check_claims(one for _, fragments in wanted for one in fragments)
        for i, data in self.shards.assemble(wanted):
            yield self.pieces[pointers[i]], data

    def fragments(self, pointer: str, box: Box) -> list[Fragment]:
        """Find the stored pieces that make up a box of a tensor."""
        nodes = sorted(
            {
                shard.node
                for shard in self.layout(pointer)
                if box.common(Box(shard.offsets, shard.shape))
            }
        )
        for node in nodes:
            self._checked(node, pointer)
        return self.shards.fragments(
            nodes, (pointer, box), self.commit.manifests[min(nodes, default=-1)].path
        )

    def read_rank(
        self, rank: int, wanted: Callable[[Piece], bool] = lambda piece: True
    ) -> Iterator[tuple[StoredPiece, Buffer]]:
        """Yield the wanted pieces of a rank's own state with their bytes, or nothing if the
        checkpoint has no such rank.
        """
        if (manifest := self._manifest_of(rank)) is not None:
            yield from read_pieces(
                self._tier,
                manifest,
                [s for s in manifest.pieces if s.rank == rank and wanted(s.piece)],
            )

    def _manifest_of(self, rank: int) -> Manifest | None:
        if (node := self._node_of_rank.get(rank)) is None:
            return None
        manifest = self.shards.node(node).manifest
        if rank not in manifest.ranks:
            raise Damaged(
                self.commit.manifests[node].path,
                f"lacks rank {rank}, which the index assigns to it",
            )
        return manifest

    def _checked(self, node: int, pointer: str) -> list[StoredPiece]:
        """Return what a node stores of a piece, after comparing it with the index."""
        listed, found = self.pieces[pointer], self.shards.node(node).pieces.get(pointer, [])
        forms = {
            (piece.dtype, piece.shape) for piece in (tensor_of(stored.piece) for stored in found)
        }
        if forms != {(listed.piece.dtype, listed.piece.shape)} or (
            found[0].piece.offsets is UNSET and found[0].digest != listed.digest
        ):
            raise Damaged(
                self.commit.manifests[node].path,
                f"{pointer!r} is missing, or has another dtype, shape or digest in the index",
            )
        return found


def _load(tier: Tier, commit: CommitEntry, node: int) -> Manifest:
    manifest = load_manifest(tier, commit.manifests[node], commit)
    if manifest.node != node:
        raise Damaged(
            commit.manifests[node].path, f"belongs to node {manifest.node}, expected node {node}"
        )
    return manifest


def _layouts_of(manifests: Sequence[Manifest]) -> dict[str, Layout]:
    layouts: dict[str, list[ShardRef]] = {}
    for node, manifest in enumerate(manifests):
        for piece in (stored.piece for stored in manifest.pieces if stored.rank is None):
            layouts.setdefault(tensor_pointer(piece), []).append(
                ShardRef(*(box_of(piece) or whole(piece.shape)), node)
            )
    return {pointer: tuple(layout) for pointer, layout in layouts.items()}
