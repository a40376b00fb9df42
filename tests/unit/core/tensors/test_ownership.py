"""Every byte of a tensor has one owner, on any mesh, and owners assemble the bytes that NumPy
slices.
"""

import itertools
import random

import numpy as np
import pytest
from blake3 import blake3

from unbroken.core.errors import CheckFailed
from unbroken.core.journal.records import Piece
from unbroken.core.tensors import ownership
from unbroken.core.tensors.boxes import Box, whole
from unbroken.core.tensors.ownership import Layout, ShardMap, disagreements, hash_spans, shard_piece


def layouts(piece, boxes):
    return {holder: Layout.of([shard_piece(piece, box)]) for holder, box in enumerate(boxes)}


def grid(shape, chance):
    """Cut each dimension at up to three places. Some boxes are empty."""
    cuts = [
        sorted([0, size, *chance.choices(range(size + 1), k=chance.randrange(4))]) for size in shape
    ]
    cells = itertools.product(*map(itertools.pairwise, cuts))
    return [
        Box(tuple(start for start, _ in cell), tuple(end - start for start, end in cell))
        for cell in cells
    ]


@pytest.mark.parametrize("seed", range(40))
def test_the_spans_of_all_holders_make_up_the_tensor(seed, monkeypatch):
    for name, value in {"LEAF_BYTES": 16, "SPAN_BYTES": 64, "SMALL_PIECE_BYTES": 8}.items():
        monkeypatch.setattr(ownership, name, value)
    chance = random.Random(seed)
    shape = tuple(chance.randint(1, 11) for _ in range(seed % 4))
    value = np.arange(np.prod(shape), dtype="<i2").reshape(shape)
    boxes = grid(shape, chance) * chance.randint(1, 3)
    shards = ShardMap(layouts(Piece(pointer="/w", dtype="int16", shape=shape), boxes))
    tiling = shards.tilings["/w"]

    def read(box, start=0, end=None):
        return value[box.slices(whole(shape))].tobytes()[start:end]

    spans = sorted(
        (span for holder in range(len(boxes)) for _, _, span in shards.share(holder)),
        key=lambda span: span.start,
    )
    assert b"".join(tiling.assemble(tiling.boxes(span), read) for span in spans) == value.tobytes()
    assert all(
        span.start % 16 == 0 and sum(map(len, tiling.needs(span).values())) == len(span) <= 64
        for span in spans
    )
    hashed = hash_spans(
        [("/w", tiling, span) for span in spans],
        lambda _, regions: [read(box) for _, box in regions],
    )
    leaves = [blake3(value.tobytes()[at : at + 16]).digest() for at in range(0, value.nbytes, 16)]
    assert b"".join(digests for _, _, digests in hashed) == b"".join(leaves)
    for box in grid(shape, chance):
        assert bytes(tiling.assemble([box], read)) == read(box)


PIECE = Piece(pointer="/w", dtype="float32", shape=(7, 5))
ROWS = [Box((0, 0), (4, 5)), Box((4, 0), (3, 5))]


def test_shards_that_do_not_make_up_one_tensor_are_refused():
    with pytest.raises(CheckFailed, match="do not make up /w: shards of it are missing"):
        ShardMap(layouts(PIECE, ROWS[:1]))
    with pytest.raises(CheckFailed, match="different tensors as /w"):
        ShardMap(
            layouts(PIECE, ROWS)
            | {2: Layout.of([Piece(pointer="/w", dtype="int32", shape=(7, 5))])}
        )


@pytest.mark.parametrize(("digests", "odd"), [("abab", {}), ("abac", {3: 1})])
def test_only_replicas_of_the_same_shard_are_compared(digests, odd):
    shards = ShardMap(layouts(PIECE, ROWS * 2))
    assert (
        disagreements(
            shards.fingerprints({("/w", box): value})
            for box, value in zip(ROWS * 2, digests, strict=True)
        )
        == odd
    )
