"""Read and verify the pieces that one rank needs from the run folder. See `memory` for memory snapshots."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from msgspec import UNSET
from msgspec.structs import replace

from unbroken.core.boxes import Box, whole
from unbroken.core.codec.digest import digest, state_root
from unbroken.core.codec.items import ITEM_BYTES
from unbroken.core.errors import Damaged
from unbroken.core.messages import Plan
from unbroken.core.ports import Buffer, Tier
from unbroken.core.records import MAIN_LINEAGE, CommitEntry, Manifest, Piece, StoredPiece
from unbroken.core.slots import Hashes
from unbroken.core.snapshot import NodeSnapshot, Staged
from unbroken.store.packs.loading import Chunks
from unbroken.store.packs.ranges import join, read_box
from unbroken.store.packs.shards import global_shape
from unbroken.store.repository import Repository

Shares = Callable[[Iterable[Piece]], Mapping[str, Box]]
"""Given descriptions of full tensors, returns this rank's box of each one that is sharded here."""


@dataclass
class Loaded:
    """The state that one rank has read.

    Attributes:
        pieces: The data by pointer. For a sharded tensor, only this rank's box.
        own: The per-rank pieces are this rank's own.
        snapshot: The memory snapshot that `pieces` are views of, mapped until `close`.
        hashes: For a memory snapshot, the hashes of the restored pieces.
        unverified: The pieces that `memory.check_copied` has yet to verify.
        digests: The digests of the restored pieces. For a memory snapshot these are checksums, so `root` only compares ranks.
        wholes: The description and digest of each sharded tensor as a whole.
        loaders: Every rank's loader state, if this rank may take over other ranks' data.
    """

    pieces: dict[str, tuple[Piece, Buffer]]
    own: bool
    snapshot: NodeSnapshot | None = None
    hashes: dict[str, Hashes] = field(default_factory=dict)
    unverified: dict[str, Staged] = field(default_factory=dict)
    digests: dict[str, str] = field(default_factory=dict)
    wholes: dict[str, tuple[Piece, str]] = field(default_factory=dict)
    loaders: list[dict[str, tuple[Piece, Buffer]]] = field(default_factory=list)

    @property
    def root(self) -> str:
        """State root of what was loaded; `wholes` must be known."""
        return state_root(self.wholes.get(pointer) or (self.pieces[pointer][0], value) for pointer, value in self.digests.items())

    def close(self) -> None:
        """Unmap the slots. The pieces' buffers become invalid."""
        self.pieces.clear()
        self.unverified.clear()
        self.loaders.clear()
        if self.snapshot is not None:
            self.snapshot.close()


def loaders(tier: Tier, plan: Plan, lineage: str = MAIN_LINEAGE) -> list[dict[str, tuple[Piece, Buffer]]]:
    """Read every rank's loader state, for a rank that may take over others' units. Raises Damaged if it does not verify."""
    repository = Repository.open(tier, lineage)
    found: list[dict[str, tuple[Piece, Buffer]]] = []
    for manifest in repository.manifests(_commit_of(repository, plan)):
        for rank in manifest.ranks:
            wanted = [s for s in manifest.pieces if s.rank == rank and is_loaders(s.piece)]
            found.append({s.piece.pointer: (s.piece, data) for s, data in repository.read_pieces(manifest, wanted)})
    return found


def is_loaders(piece: Piece) -> bool:
    """Does it belong to the state that a loader keeps itself?"""
    return (piece.pointer + "/").startswith("/loader/")


def box_in(piece: Piece) -> Box | None:
    """Return the position of a shard, or None for another piece."""
    return None if piece.offsets is UNSET else Box(piece.offsets, piece.shape)


def whole_of(piece: Piece) -> Piece:
    """Describe the full tensor that a shard belongs to."""
    return piece if piece.offsets is UNSET else replace(piece, shape=global_shape(piece), offsets=UNSET, global_shape=UNSET)


def _cut(piece: Piece, box: Box) -> Piece:
    """The piece that is a box of this whole one."""
    return replace(piece, shape=box.shape, offsets=box.offsets, global_shape=piece.shape)


def joined(pointer: str, box: Box | None, parts: list[tuple[Piece, Buffer]], rank: int) -> tuple[Piece, Buffer]:
    """A box of a tensor, or all of it, from what several ranks hold."""
    piece = whole_of(parts[0][0])
    try:
        data = join(box or whole(piece.shape), [(box_in(one) or whole(one.shape), raw) for one, raw in parts], ITEM_BYTES[piece.dtype])
    except (ValueError, KeyError) as error:
        raise Damaged(f"memory slot of rank {rank}", f"the ranks' shards do not make up {pointer}: {error}") from error
    return piece if box is None else _cut(piece, box), data


def from_disk(tier: Tier, plan: Plan, rank: int, lineage: str = MAIN_LINEAGE, shares: Shares = lambda _: {}) -> Loaded:
    """Pieces out of the folder, each chunk and piece verified; raises Damaged naming the pack or manifest.

    Of a tensor that is sharded here the chunks are read that hold this rank's rows.
    """
    repository = Repository.open(tier, lineage)
    pieces: dict[str, tuple[Piece, Buffer]] = {}
    digests: dict[str, str] = {}
    wholes: dict[str, tuple[Piece, str]] = {}
    own = False
    for manifest in repository.manifests(_commit_of(repository, plan)):
        known = rank in manifest.ranks
        own = own or known
        # a rank that was not there compares itself with rank 0
        wanted = [s for s in manifest.pieces if s.rank in (None, rank) or (not known and s.rank == 0 and s.piece.role == "compared")]
        boxes = shares(s.piece for s in wanted if s.rank is None)
        rows = [s for s in wanted if s.rank is None and s.piece.pointer in boxes and s.derived_from is UNSET]
        by_rows = {id(s) for s in rows}
        for stored, data in repository.read_pieces(manifest, [s for s in wanted if id(s) not in by_rows]):
            pieces[stored.piece.pointer] = (stored.piece, data)
            if stored.piece.role == "restored":
                digests[stored.piece.pointer] = stored.digest
            if stored.rank is None and stored.piece.pointer in boxes:  # made of another piece, and that as a whole
                box = boxes[stored.piece.pointer]
                piece, part = joined(stored.piece.pointer, box, [(stored.piece, data)], rank)
                pieces[piece.pointer], digests[piece.pointer] = (piece, part), digest(part)
                wholes[piece.pointer] = (stored.piece, stored.digest)
        for piece, data, stored in _read_boxes(tier, manifest, rows, boxes):
            pieces[piece.pointer], digests[piece.pointer] = (piece, data), digest(data)
            wholes[piece.pointer] = (stored.piece, stored.digest)
    return Loaded(pieces, own=own, digests=digests, wholes=wholes)


def _commit_of(repository: Repository, plan: Plan) -> CommitEntry:
    for commit in repository.visible(lossy=True):
        if (commit.step, commit.generation) == (plan.step, plan.stored_generation):
            return commit
    raise Damaged("log", f"the commit of step {plan.step}, generation {plan.stored_generation}, is not visible")


def _read_boxes(
    tier: Tier, manifest: Manifest, wanted: Iterable[StoredPiece], boxes: Mapping[str, Box]
) -> Iterator[tuple[Piece, memoryview, StoredPiece]]:
    """In the order of their chunks, so that those which small pieces share are read once."""
    chunks = Chunks(tier, manifest)
    for stored in sorted(wanted, key=lambda s: s.extents[0].chunk if s.extents else -1):
        box = boxes[stored.piece.pointer]
        yield _cut(stored.piece, box), read_box(stored, box, chunks, ITEM_BYTES[stored.piece.dtype]), stored
