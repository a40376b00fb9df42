"""Name stored shards, and check that the manifests of all nodes together form one
complete state.

A shard is stored as a piece whose pointer ends in its offsets. For example, `/model/w/512,0` is the
shard of `/model/w` that begins at row 512.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from msgspec import UNSET
from msgspec.structs import replace

from unbroken.core.codec.digest import state_root, text_digest
from unbroken.core.codec.items import ITEM_BYTES
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import Manifest, Piece, StoredPiece
from unbroken.core.tensors.boxes import Box, misfit, whole
from unbroken.core.tensors.ownership import whole_piece

DCP_INDEX = "/index"

_MAX_DIMS = 64
_MAX_ELEMENTS = 1 << 62


def box_of(piece: Piece) -> Box | None:
    """Return a shard's box in its tensor, or None if the piece is not a shard."""
    return None if piece.offsets is UNSET else Box(piece.offsets, piece.shape)


def global_shape(piece: Piece) -> tuple[int, ...]:
    """Shape of the tensor that a shard belongs to."""
    assert piece.global_shape is not UNSET, "no shard"
    return piece.global_shape


def tensor_pointer(piece: Piece) -> str:
    """Return the pointer of a stored shard's tensor, or the pointer of any other piece."""
    return piece.pointer if piece.offsets is UNSET else piece.pointer.rpartition("/")[0]


def tensor_of(piece: Piece) -> Piece:
    """Describe the global tensor of a stored shard. Other pieces are returned unchanged."""
    return (
        piece
        if piece.offsets is UNSET
        else replace(whole_piece(piece), pointer=tensor_pointer(piece))
    )


def is_dcp_index(piece: Piece) -> bool:
    """Return whether this is the piece that marks a checkpoint of torch.distributed.checkpoint and
    lists its entries.
    """
    return piece.pointer == DCP_INDEX and piece.kind == "index"


def shard_pointer(tensor: str, offsets: Sequence[int]) -> str:
    """Pointer of the shard that begins at `offsets`."""
    return f"{tensor}/{','.join(map(str, offsets))}"


def check_shard(stored: StoredPiece, path: str) -> None:
    """Raise Damaged for a shard that lies outside its tensor or whose name does not match its
    offsets.
    """
    piece = stored.piece
    if piece.offsets is UNSET and piece.global_shape is UNSET:
        return
    if (
        piece.offsets is UNSET
        or piece.global_shape is UNSET
        or not len(piece.offsets) == len(piece.shape) == len(piece.global_shape)
    ):
        raise Damaged(
            path,
            f"shard {piece.pointer!r} has offsets, shape and global shape of different lengths",
        )
    if (
        piece.dtype not in ITEM_BYTES
        or len(piece.shape) > _MAX_DIMS
        or math.prod(max(n, 1) for n in piece.global_shape) > _MAX_ELEMENTS
    ):
        raise Damaged(
            path, f"shard {piece.pointer!r} belongs to a tensor of a shape that none can have"
        )
    if any(
        at + n > end
        for at, n, end in zip(piece.offsets, piece.shape, piece.global_shape, strict=True)
    ):
        raise Damaged(
            path,
            f"shard {piece.pointer!r} at {list(piece.offsets)} leads outside "
            f"{list(piece.global_shape)}",
        )
    if piece.pointer != shard_pointer(tensor_pointer(piece), piece.offsets):
        raise Damaged(
            path, f"shard {piece.pointer!r} at {list(piece.offsets)} has the name of another one"
        )


def check_partials(manifests: Sequence[Manifest], name: str) -> str:
    """Return the state root of manifests that each hold a part of the state.

    Raises Damaged if a piece is there twice, or if shards do not make up their tensor.
    """
    seen: set[str] = set()
    tensors: dict[str, list[Piece]] = {}
    for manifest in manifests:
        for stored in manifest.pieces:
            if stored.rank is not None:
                continue
            if stored.piece.pointer in seen:
                raise Damaged(name, f"piece {stored.piece.pointer!r} is there twice")
            seen.add(stored.piece.pointer)
            if stored.piece.offsets is not UNSET:
                tensors.setdefault(tensor_pointer(stored.piece), []).append(stored.piece)
    for pointer, shards in tensors.items():
        check_tensor(pointer, shards, name)
    return joined_root(manifests)


def check_tensor(pointer: str, shards: Sequence[Piece], name: str) -> None:
    """Raise Damaged unless these shards belong to one tensor, and cover it exactly."""
    first = shards[0]
    if any((one.dtype, one.global_shape) != (first.dtype, first.global_shape) for one in shards):
        raise Damaged(name, f"tensor {pointer!r} has shards of different tensors")
    if reason := misfit(
        whole(global_shape(first)),
        (Box(one.offsets, one.shape) for one in shards if one.offsets is not UNSET),
    ):
        raise Damaged(name, f"tensor {pointer!r}: {reason}")


def merged(pieces: Iterable[StoredPiece]) -> list[StoredPiece]:
    """List the pieces of a format 3 checkpoint with each sharded tensor once.

    Such a tensor's digest is computed from the digests of its shards.
    """
    found: list[StoredPiece] = []
    tensors: dict[str, list[StoredPiece]] = {}
    for stored in pieces:
        if stored.piece.offsets is UNSET:
            found.append(stored)
        else:
            tensors.setdefault(tensor_pointer(stored.piece), []).append(stored)
    for pointer, shards in tensors.items():
        shape = global_shape(shards[0].piece)
        piece = replace(
            shards[0].piece,
            pointer=pointer,
            shape=shape,
            kind="tensor",
            global_shape=UNSET,
            offsets=UNSET,
        )
        value = text_digest(
            *(
                text
                for one in sorted(shards, key=lambda s: s.piece.pointer)
                for text in (one.piece.pointer, one.digest)
            )
        )
        found.append(
            StoredPiece(
                piece=piece,
                size_bytes=sum(one.size_bytes for one in shards),
                digest=value,
                extents=(),
            )
        )
    return found


def joined_root(manifests: Iterable[Manifest]) -> str:
    """State root over the logical pieces of all these manifests."""
    return state_root(
        (stored.piece, stored.digest)
        for manifest in manifests
        for stored in manifest.pieces
        if stored.rank is None
    )
