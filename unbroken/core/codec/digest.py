"""Digests of chunks and pieces, and the state and rank roots built from them.

Up to LEAF_BYTES, a digest is plain BLAKE3. Longer data is cut into *leaves* of that size, and its
digest is the BLAKE3 of a tag and the leaves' digests. Leaves on different ranks can therefore be
hashed separately, and a chunk that holds a whole piece has that piece's digest. Hashing takes one
pass, at 6-8 GB/s per core.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache

from blake3 import blake3
from msgspec import UNSET, UnsetType

from unbroken.core.journal.records import OPAQUE, Piece
from unbroken.core.limits import LEAF_BYTES
from unbroken.core.ports import Buffer

MODULUS = (1 << 40) - 87
"""A prime for hashes that ranks add up. An int64 can hold the sum of 2**23 terms below it."""

_TREE = b"unbroken.tree.1\0"
_STATE = b"unbroken.state-root.1\0"
_RANK = b"unbroken.rank-root.1\0"


def leaf_digest(data: Buffer) -> bytes:
    """BLAKE3-256 of one leaf, 32 bytes."""
    return blake3(data).digest()


def join_leaves(leaves: list[bytes]) -> str:
    """Digest of a byte string from the digests of its leaves, in order; "" bytes have one empty
    leaf.
    """
    if len(leaves) == 1:
        return leaves[0].hex()
    return blake3(_TREE + b"".join(leaves)).hexdigest()


def digest(data: Buffer) -> str:
    """Digest of a byte string, hex."""
    view = memoryview(data).cast("B") if not isinstance(data, bytes) else memoryview(data)
    if len(view) <= LEAF_BYTES:
        return blake3(view).hexdigest()
    return join_leaves(
        [blake3(view[i : i + LEAF_BYTES]).digest() for i in range(0, len(view), LEAF_BYTES)]
    )


def text_digest(*parts: str | bytes) -> str:
    """Digest of a sequence of short strings, each length-prefixed so that no two
    sequences collide.
    """
    return blake3(_with_lengths(parts)).hexdigest()


def _with_lengths(parts: Iterable[str | bytes]) -> bytes:
    encoded = [part.encode() if isinstance(part, str) else part for part in parts]
    return b"".join([len(raw).to_bytes(8, "little") + raw for raw in encoded])


def _root(tag: bytes, pieces: Iterable[tuple[Piece, str]]) -> str:
    """Hash the `text_digest` of each piece's pointer, dtype, shape, place and digest."""
    hasher = blake3(tag)
    for piece, value in sorted(pieces, key=lambda item: item[0].pointer):
        if piece.kind == OPAQUE:
            continue
        form = _encode_form(piece.dtype, piece.shape, piece.global_shape, piece.offsets)
        name, raw = piece.pointer.encode(), bytes.fromhex(value)
        parts = (len(name).to_bytes(8, "little"), name, form, len(raw).to_bytes(8, "little"), raw)
        hasher.update(blake3(b"".join(parts)).digest())
    return hasher.hexdigest()


@lru_cache(4096)
def _encode_form(
    dtype: str,
    shape: tuple[int, ...],
    global_shape: tuple[int, ...] | UnsetType,
    offsets: tuple[int, ...] | UnsetType,
) -> bytes:
    """Encode a piece's dtype, shape and place. It is cached, because many pieces share them."""
    place = () if offsets is UNSET or global_shape is UNSET else (global_shape, offsets)
    return _with_lengths([dtype, *(",".join(map(str, numbers)) for numbers in (shape, *place))])


def state_root(pieces: Iterable[tuple[Piece, str]]) -> str:
    """Return the digest of the state that all ranks share, from (piece, digest) pairs in any order.
    Only pieces with the scope "logical" and the role "restored" count.
    """
    return _root(_STATE, (p for p in pieces if p[0].scope == "logical" and p[0].role == "restored"))


def rank_root(pieces: Iterable[tuple[Piece, str]]) -> str:
    """Like `state_root`, for the restored pieces that belong to one rank alone."""
    return _root(_RANK, (p for p in pieces if p[0].scope == "rank" and p[0].role == "restored"))
