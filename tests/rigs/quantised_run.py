"""Checkpoints of which a part may be quantised, as a function of the step: weights, both moments,
and what must stay exact beside them.
"""

from __future__ import annotations

import numpy as np

from tests.rigs.store_run import part, state
from unbroken.checkpoint.maintenance import Quantisation, quantise
from unbroken.core.journal.records import CommitEntry, Piece
from unbroken.core.ports import Nonces, SystemClock, SystemNonces
from unbroken.store.commits.quantise import Rules
from unbroken.store.logs.log import Log, visible
from unbroken.store.repository import Part
from unbroken.store.tiers.disk import DiskTier

WEIGHTS, FIRST, SECOND = (
    "/model/parameters/w",
    "/optimizer/state/w/exp_avg",
    "/optimizer/state/w/exp_avg_sq",
)
LOSSY = {WEIGHTS, FIRST, SECOND}


def moved(step: int, num: int = 20_000) -> list[Part]:
    """S(step) with weights that move a little from step to step, their moments, an average of them,
    and a table of whole numbers.
    """
    begin, each = np.random.default_rng(5), np.random.default_rng(step + 100)
    weights = begin.uniform(-0.04, 0.04, num) + each.uniform(-1e-3, 1e-3, num)
    found = {
        WEIGHTS: ("float32", "parameter", weights),
        FIRST: ("float32", "optimizer_state", each.uniform(-1e-3, 1e-3, num)),
        SECOND: ("float32", "optimizer_state", each.uniform(1e-5, 1e-3, num) ** 2),
        "/model/frozen": ("float32", "parameter", begin.uniform(-0.04, 0.04, num)),
        "/extras/ema/w": ("float32", "extra", weights * 0.9),
        "/optimizer/state/w/steps": ("int64", "optimizer_state", np.full(num, step)),
    }
    parts = []
    for pointer, (dtype, kind, values) in found.items():
        data = values.astype("<f4" if dtype == "float32" else "<i8").tobytes()
        parts.append(
            Part(Piece(pointer=pointer, dtype=dtype, kind=kind, shape=(num,)), memoryview(data))
        )
    return [*state(step), *parts, part("/void", b"")]


def saved(step: int) -> dict[str, bytes]:
    """The logical pieces of `moved`, by pointer."""
    return {part.piece.pointer: bytes(part.data) for part in moved(step)}


def quantised(
    tier: DiskTier,
    lineage: str = "main",
    *,
    nonces: Nonces | None = None,
    dry_run: bool = False,
    **rules: object,
) -> Quantisation:
    """As the command does it."""
    wanted = Rules(**rules)  # type: ignore[arg-type]
    return quantise(
        tier, lineage, wanted, dry_run=dry_run, clock=SystemClock(), nonces=nonces or SystemNonces()
    )


def all_of(tier: DiskTier, lineage: str = "main") -> tuple[CommitEntry, ...]:
    """Every checkpoint there is, quantised ones too."""
    return visible(Log.open(tier, lineage).state, lossy=True)


def error_of(pointer: str, step: int, found: bytes) -> float:
    """Root mean square of the errors over that of the elements of a piece."""
    exact, read = (
        np.frombuffer(raw, "<f4").astype(np.float64) for raw in (saved(step)[pointer], found)
    )
    return float(np.sqrt(np.mean((read - exact) ** 2)) / np.sqrt(np.mean(exact**2)))
