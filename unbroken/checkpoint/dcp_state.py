"""Read a checkpoint of torch.distributed.checkpoint (DCP) by its flat names. Does not import torch.

This is for checkpoints that `integrations/dcp` has saved in our format. `importing/dcp.py` reads
DCP's own files. DCP flattens a state to names such as `model.head.weight`. Their tensors and values
are under `/state/<name>`, and the piece `/index` holds torch's metadata.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Protocol

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from unbroken.core.codec.items import ITEM_BYTES
from unbroken.core.errors import Damaged, Refused
from unbroken.core.journal.records import (
    CheckpointIndex,
    CommitEntry,
    Piece,
    StateIndex,
    StoredPiece,
    TensorEntry,
    ValueEntry,
)
from unbroken.core.ports import Buffer, Tier
from unbroken.core.tensors.boxes import Box, misfit, whole
from unbroken.state import pointers
from unbroken.store.packs.index import make_index, on_node
from unbroken.store.packs.loading import assemble
from unbroken.store.packs.manifests import load_manifest
from unbroken.store.packs.shard_reader import ShardReader
from unbroken.store.packs.shards import DCP_INDEX, is_dcp_index
from unbroken.store.packs.stored_state import StoredState
from unbroken.store.sealed import BROKEN_INPUT

INDEX = DCP_INDEX

Entry = TensorEntry | ValueEntry


def state_pointer(name: str) -> str:
    """Return the pointer of a tensor or value, given its flat name."""
    return f"/state/{pointers.token(name)}"


def is_dcp(state: StoredState) -> bool:
    """Return whether a checkpoint was saved through DCP."""
    return INDEX in state.pieces and is_dcp_index(state.pieces[INDEX].piece)


class DcpSource(Protocol):
    """What a DCP load reads from: a stored checkpoint or a memory snapshot."""

    @property
    def entries(self) -> Mapping[str, Entry]:
        """The tensors and values by flat name."""

    def value(self, name: str) -> Mapping[str, tuple[Piece, Buffer]]:
        """Return the pieces of a value by pointer."""

    def read_regions(self, regions: Sequence[tuple[str, Box]]) -> Iterator[tuple[int, Box, Buffer]]:
        """Yield the parts of tensor regions in any order: the position in `regions`, a box in
        global coordinates, and its bytes.
        """


class DcpState:
    """A stored DCP checkpoint, as a `DcpSource`.

    All data is verified, and errors are Damaged, naming the file.
    """

    def __init__(self, state: StoredState) -> None:
        self.commit = state.commit
        self._state = state
        self._where = state.commit.manifests[-1].path
        self._values: dict[str, dict[str, tuple[Piece, Buffer]]] = {}
        self._trees: dict[str, list[str]] = {}
        for pointer in sorted(state.pieces):
            self._trees.setdefault("/".join(pointer.split("/", 3)[:3]), []).append(pointer)
        self.entries = {
            name: self._checked(one)
            for name, one in decode_index(state.get(INDEX), self._where, self.commit.step).items()
        }

    @classmethod
    def open(cls, tier: Tier, commit: CommitEntry) -> DcpState:
        """Open a checkpoint without reading all its manifests.

        Raises Refused if it was not saved through DCP.
        """
        is_format_3 = (
            commit.kind == "sharded" and commit.indexed is UNSET and len(commit.manifests) > 1
        )
        state = StoredState(tier, commit, _index_of_format_3(tier, commit) if is_format_3 else None)
        if not is_dcp(state):
            raise Refused(
                f"step {commit.step} was not saved by torch.distributed.checkpoint: load it with "
                "unbroken.Store or unbroken.open"
            )
        return cls(state)

    def pointers_of(self, name: str) -> list[str]:
        """Return the pointers of a value's pieces."""
        return self._trees[state_pointer(name)]

    def value(self, name: str) -> dict[str, tuple[Piece, Buffer]]:
        """Return the pieces of a value by pointer. They stay cached."""
        if not isinstance(self.entries[name], ValueEntry):
            raise Damaged(self._where, f"{name!r} is a tensor, but a plain value is expected")
        if name not in self._values:
            self._values[name] = {
                at: (self._state.pieces[at].piece, self._state.get(at))
                for at in self.pointers_of(name)
            }
        return self._values[name]

    def preload(self, regions: Sequence[tuple[str, Box]]) -> None:
        """Verify regions of tensors, and cache up to 2 GiB of them for `read_regions`."""
        self._state.shards.preload(
            one for name, box in regions for one in self._state.fragments(self._tensor(name), box)
        )

    def read_regions(self, regions: Sequence[tuple[str, Box]]) -> Iterator[tuple[int, Box, Buffer]]:
        """Yield the parts of tensor regions in storage order. See `DcpSource`."""
        found = [
            (i, one)
            for i, (name, box) in enumerate(regions)
            for one in self._state.fragments(self._tensor(name), box)
        ]
        for position, data in self._state.shards.read([one for _, one in found]):
            i, one = found[position]
            yield i, one.box, data

    def _tensor(self, name: str) -> str:
        if not isinstance(self.entries[name], TensorEntry):
            raise Damaged(self._where, f"{name!r} is a plain value, but a tensor is expected")
        return state_pointer(name)

    def _checked(self, entry: Entry) -> Entry:
        """Compare an entry with the stored piece.

        If each rank wrote its own manifest, add the ranks' shards.
        """
        pointer = state_pointer(entry.name)
        stored = self._state.pieces.get(pointer)
        if stored is None or not describes(entry, stored.piece):
            raise Damaged(
                self._where,
                f"{entry.name!r} is missing, or has another dtype or shape than the index says",
            )
        if (
            isinstance(entry, TensorEntry)
            and not entry.shards
            and self._state.world_size in (1, len(self.commit.manifests) - 1)
        ):
            return replace(entry, shards=self._state.layout(pointer))
        return entry


def describes(entry: Entry, piece: Piece) -> bool:
    """Return whether an entry agrees with the piece at its pointer."""
    return (
        piece.kind != "tensor"
        if isinstance(entry, ValueEntry)
        else (piece.dtype, piece.shape) == (entry.dtype, entry.shape)
    )


def decode_index(raw: Buffer, path: str, step: int) -> dict[str, Entry]:
    """Decode and validate the piece `/index`, and return its entries by name.

    Raises Damaged, naming `path`.
    """
    try:
        index = msgspec.json.decode(raw, type=StateIndex)
    except BROKEN_INPUT as error:
        raise Damaged(
            path, f"the index has a field of the wrong type or out of bounds ({error})"
        ) from error
    if index.step != step:
        raise Damaged(path, f"the index is that of step {index.step}")
    found: dict[str, Entry] = {}
    for entry in index.entries:
        if entry.name in found:
            raise Damaged(path, f"the index names {entry.name!r} twice")
        found[entry.name] = entry
        if isinstance(entry, ValueEntry):
            continue
        if entry.dtype not in ITEM_BYTES or len(entry.shape) > 64:
            raise Damaged(
                path, f"the index gives {entry.name!r} a dtype or shape that no tensor has"
            )
        if any(
            not len(shard.offsets) == len(shard.shape) == len(entry.shape) for shard in entry.shards
        ):
            raise Damaged(path, f"the index gives {entry.name!r} a shard of other dimensions")
        if entry.shards and (
            reason := misfit(
                whole(entry.shape), (Box(shard.offsets, shard.shape) for shard in entry.shards)
            )
        ):
            raise Damaged(path, f"the index of tensor {entry.name!r}: {reason}")
    return found


def _index_of_format_3(tier: Tier, commit: CommitEntry) -> CheckpointIndex:
    """Build an index from the node numbers that format 3 keeps in `/index`.

    It has no digests of tensors.
    """
    where, last = commit.manifests[-1].path, len(commit.manifests) - 1
    reader = ShardReader(tier, lambda node: load_manifest(tier, commit.manifests[node], commit))
    if INDEX not in reader.node(last).pieces:
        raise Damaged(where, "holds no index of the sharded state")
    entries = decode_index(
        assemble(reader.node(last).pieces[INDEX][0], reader.node(last).chunks), where, commit.step
    ).values()
    pieces = []
    for entry in entries:
        if isinstance(entry, TensorEntry):
            piece = Piece(
                pointer=state_pointer(entry.name),
                dtype=entry.dtype,
                shape=entry.shape,
                kind="tensor",
            )
            stored = StoredPiece(
                piece=piece,
                size_bytes=math.prod(entry.shape) * ITEM_BYTES[entry.dtype],
                digest="",
                extents=(),
            )
            pieces.append((stored, tuple(shard for shard in entry.shards if all(shard.shape))))
    with_values = {entry.node for entry in entries if isinstance(entry, ValueEntry)}
    for node in with_values | {shard.node for _, layout in pieces for shard in layout}:
        if not 0 <= node < last:
            raise Damaged(where, f"the index refers to node {node} of {last}")
    for node in (*with_values, last):
        pieces += [
            (s, on_node(s.piece.shape, node))
            for s in reader.node(node).manifest.pieces
            if s.piece.offsets is UNSET
        ]
    return make_index(pieces, ((rank,) for rank in range(last)), {})
