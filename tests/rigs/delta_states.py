"""A state that changes little at each step, for tests of incremental checkpoints."""

import numpy as np

from tests.rigs.memory_tier import MemoryTier
from unbroken.core.journal.records import Piece
from unbroken.store import paths
from unbroken.store.repository import Part

NUM = 200_000


def state(step: int) -> list[Part]:
    """Weights that move a little each step, a table of which one row changes, a layer that never
    changes, and something small.
    """
    w = np.random.default_rng(0).standard_normal(NUM).astype("<f4")
    for k in range(step):
        w += (np.random.default_rng(k + 1).standard_normal(NUM) * 1e-4).astype("<f4")
    rows = np.random.default_rng(7).standard_normal((400, 250)).astype("<f4")
    rows[step % 400] = step
    frozen = np.random.default_rng(9).standard_normal(NUM).astype("<f4")
    arrays = {"/frozen": frozen, "/rows": rows, "/w": w}
    parts = [
        Part(Piece(pointer=p, dtype="float32", shape=a.shape), memoryview(a).cast("B"))
        for p, a in arrays.items()
    ]
    return [*parts, Part(Piece(pointer="/step", dtype="py:int"), memoryview(b"%d" % step))]


def stored_bytes(tier: MemoryTier) -> int:
    return sum(tier.size(path) for path in tier.list(paths.PACKS))


def expected_pieces(step: int) -> dict[str, bytes]:
    return {part.piece.pointer: bytes(part.data) for part in state(step)}


def flipped(raw: bytes, at: int) -> bytes:
    return raw[:at] + bytes([raw[at] ^ 1]) + raw[at + 1 :]
