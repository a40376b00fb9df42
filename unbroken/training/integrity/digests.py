"""Hash gradients and training state, and test the hashes for equality with one sum over the ranks.

A *piece* is a tensor of the state, or one rank's shard of a tensor. A *fingerprint* is the hash of
one piece. A *digest* is an integer that stands for many pieces. *Replicas* are ranks that should
hold equal values, as under DDP.

A piece's `pointer` is its name, in the form of a JSON pointer. Only a shard has `offsets`, which
say where it begins in the whole tensor.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import torch
from xxhash import xxh3_64_intdigest

from unbroken.core.codec.digest import MODULUS
from unbroken.core.journal.records import Piece
from unbroken.snapshot.capture.copying import fingerprints
from unbroken.state.flatten import Item

Fingerprints = Mapping[Piece, bytes]
"""The hash of each piece of one rank's state."""

NUM_PARTS = 4
_WHOLE_WEIGHTS, _SHARDED_WEIGHTS, _WHOLE_OPTIMIZER_STATE, _SHARDED_OPTIMIZER_STATE = range(
    NUM_PARTS
)
_COMPARED_KINDS = ("parameter", "frozen", "optimizer_state")


def tensor_fingerprints(tensors: Iterable[torch.Tensor | None]) -> list[bytes]:
    """Return the fingerprint of each dense tensor. None stands for a missing gradient.

    Tensors on an accelerator are read there, with one synchronization.
    """
    items = [
        Item(Piece(pointer=f"/{i}", dtype=""), b"" if tensor is None else tensor)
        for i, tensor in enumerate(tensors)
    ]
    by_piece = fingerprints(items)
    return [by_piece[item.piece] for item in items]


def combined(hashes: Iterable[bytes]) -> int:
    """Return one digest of these fingerprints and their order. The digest fits an int64."""
    return xxh3_64_intdigest(b"".join(hashes)) >> 1


def is_compared(piece: Piece) -> bool:
    """Return True for a piece that replicas compare: a weight, or optimizer state.

    Buffers and other state are left out, because a script may change them on some ranks only.
    The scope "logical" marks the state of the job as a whole, as opposed to one rank's own state.
    """
    return piece.scope == "logical" and piece.kind in _COMPARED_KINDS


def split_into_parts(pieces: Iterable[Piece]) -> list[list[Piece]]:
    """Divide the compared pieces into `NUM_PARTS` lists, each in the same order on all ranks.

    The parts are whole weights, sharded weights, whole optimizer state and sharded optimizer state.
    Each part may have other replicas. Under ZeRO 1, for example, all ranks hold the same weights,
    but each rank has its own optimizer state.
    """
    parts: list[list[Piece]] = [[] for _ in range(NUM_PARTS)]
    for piece in sorted(
        filter(is_compared, pieces), key=lambda piece: (piece.pointer, piece.offsets or ())
    ):
        parts[_part_of(piece)].append(piece)
    return parts


def _part_of(piece: Piece) -> int:
    if piece.kind == "optimizer_state":
        return _SHARDED_OPTIMIZER_STATE if piece.offsets else _WHOLE_OPTIMIZER_STATE
    return _SHARDED_WEIGHTS if piece.offsets else _WHOLE_WEIGHTS


def layout_digest(pieces: Sequence[Piece]) -> int:
    """Return a digest of the pieces' names, offsets and shapes, which is equal on replicas."""
    return xxh3_64_intdigest(
        repr([(piece.pointer, piece.offsets or (), piece.shape) for piece in pieces]).encode()
    )


def content_digest(pieces: Sequence[Piece], by_piece: Fingerprints) -> int:
    """Return a digest of the pieces' contents, given the fingerprint of each piece."""
    return xxh3_64_intdigest(b"".join(map(by_piece.__getitem__, pieces)))


def balanced_term(value: object, rank: int, members: Sequence[int]) -> int:
    """Return this rank's term of a sum that is 0 modulo `MODULUS` if all `members` pass one value.

    Each member contributes the hash h of its value, except that the first of n members contributes
    -(n - 1) * h. Three equal members give -2h + h + h = 0. The terms of several groups can be added
    into one sum. A difference is missed once in 2**40.

    `MODULUS` is a prime just below 2**40, so that the sum over all ranks fits an int64.
    """
    # With the first member in the hash, the errors of two groups do not cancel each other.
    hashed = xxh3_64_intdigest(f"{members[0]} {value}".encode())
    factor = 1 - len(members) if rank == members[0] else 1
    return hashed * factor % MODULUS
