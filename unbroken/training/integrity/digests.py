"""Digests of gradients and of replicated state, and a test of their equality that needs only a sum
over ranks.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import torch
from xxhash import xxh3_64_intdigest

from unbroken.core.codec.digest import MODULUS
from unbroken.core.journal.records import Piece
from unbroken.snapshot.capture.copying import fingerprints
from unbroken.state.flatten import Item

NUM_PARTS = 4
_PART_OF_KIND = {"parameter": 0, "frozen": 0, "optimizer_state": 2}


def tensor_fingerprints(tensors: Iterable[torch.Tensor | None]) -> list[bytes]:
    """Hash dense tensors.

    None stands for a missing gradient. Tensors on an accelerator are read there, with one
    synchronization.
    """
    items = [
        Item(Piece(pointer=f"/{i}", dtype=""), b"" if tensor is None else tensor)
        for i, tensor in enumerate(tensors)
    ]
    found = fingerprints(items)
    return [found[item.piece] for item in items]


def combined(hashes: Iterable[bytes]) -> int:
    """Return a digest of fingerprints and their order, which fits an int64."""
    return xxh3_64_intdigest(b"".join(hashes)) >> 1


def is_compared(piece: Piece) -> bool:
    """Return True for weights and optimizer state.

    Scripts may change buffers and extras on some ranks only.
    """
    return piece.scope == "logical" and piece.kind in _PART_OF_KIND


def parts_of(found: Iterable[Piece]) -> list[list[Piece]]:
    """Divide the compared pieces into whole and sharded weights, and whole and sharded optimizer
    state. Each has its own replicas.
    """
    parts: list[list[Piece]] = [[] for _ in range(NUM_PARTS)]
    for piece in sorted(
        filter(is_compared, found), key=lambda piece: (piece.pointer, piece.offsets or ())
    ):
        parts[_PART_OF_KIND[piece.kind] + bool(piece.offsets)].append(piece)
    return parts


def layout_digest(pieces: Sequence[Piece]) -> int:
    """Return a digest that is equal on the ranks that hold the same pieces."""
    return xxh3_64_intdigest(
        repr([(piece.pointer, piece.offsets or (), piece.shape) for piece in pieces]).encode()
    )


def content_digest(pieces: Sequence[Piece], found: Mapping[Piece, bytes]) -> int:
    """Return a digest of the pieces' fingerprints."""
    return xxh3_64_intdigest(b"".join(map(found.__getitem__, pieces)))


def balanced_term(value: object, rank: int, members: Sequence[int]) -> int:
    """Return this rank's term of a sum that is 0 modulo `MODULUS` if all `members` pass the same
    value.

    The first member contributes its hash times -(n - 1). Sums of several groups can be added. A
    difference is missed once in 2**40.
    """
    return (
        xxh3_64_intdigest(f"{members[0]} {value}".encode())
        * (1 - len(members) if rank == members[0] else 1)
        % MODULUS
    )
