"""Compute which samples each step should have used, for the certificate to check the journal.

The journal has a digest of the sample ids of each unit (micro-batch). Computing one costs 50
microseconds, mostly call overhead. Computing blocks of steps reduces a step of 4 units to 6
microseconds, so a million steps are checked in seconds.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from unbroken.core.errors import Damaged
from unbroken.core.journal.records import StoredPiece
from unbroken.core.order.ledger import SKIPS, digests, parse, unit_digest
from unbroken.core.order.scaling import BatchScaling
from unbroken.core.order.skips import Skips
from unbroken.core.order.units import SampleOrder, part
from unbroken.core.ports import Buffer
from unbroken.store.packs.stored_state import StoredState
from unbroken.store.repository import Repository

_BLOCK_SAMPLES = 1 << 18


class ExpectedUnits:
    """Returns the digests of a step's units when called, as `core.order.ledger.digests` does.

    It is fast when steps are asked for in ascending order.
    """

    def __init__(self, order: SampleOrder, scaling: BatchScaling | None = None) -> None:
        self._scaling = scaling
        self._follow(order)

    def resume(self, step: int, world_size: int) -> None:
        """Continue after `step` on this many ranks.

        Call for each surviving generation, in order.
        """
        if (scaling := self._scaling) is not None:
            self._follow(self._order.resized(step, scaling.units_at(world_size), scaling.unit_size))

    def _follow(self, order: SampleOrder) -> None:
        self._order = order
        self._parts = [part(order.global_batch, order.units, unit) for unit in range(order.units)]
        self._most_steps = max(1, _BLOCK_SAMPLES // order.global_batch)
        self._block_steps = min(16, self._most_steps)
        self._first = 0
        self._block: list[tuple[str, ...]] = []

    def __call__(self, step: int) -> tuple[str, ...]:
        if not self._first <= step < self._first + len(self._block):
            last = step + self._block_steps - 1
            if self._order.total is not None:  # end the block at the last full global batch
                last = min(
                    last,
                    step
                    - 1
                    + (self._order.total - self._order.positions(step, 0).start)
                    // self._order.global_batch,
                )
            if last < step:
                return digests(self._order, step)
            self._block = self._compute(step, last)
            self._first = step
            self._block_steps = min(2 * self._block_steps, self._most_steps)
        return self._block[step - self._first]

    def samples(self, step: int, units: Sequence[int]) -> list[int]:
        """Return the sample ids of some units of a step."""
        return [sample for unit in units for sample in self._order.unit_ids(step, unit).tolist()]

    def _compute(self, first: int, last: int) -> list[tuple[str, ...]]:
        """Return the digests of steps `first` to `last`, which must all be full global batches."""
        size = self._order.global_batch
        position = self._order.positions(first, 0).start
        ids = self._order.ids(range(position, position + (last - first + 1) * size))
        return [
            tuple(unit_digest(ids[start + p.start : start + p.stop]) for p in self._parts)
            for start in range(0, (last - first + 1) * size, size)
        ]


def expected_units(options: Mapping[str, Any], skips: Mapping[str, Skips]) -> ExpectedUnits | None:
    """Build the expected order from a run's stored options, or return None for a foreign loader.

    Raises Damaged or NewerFormat.
    """
    order = parse(options, skips)
    return (
        None if order is None else ExpectedUnits(order.extended(None), BatchScaling.of(options))
    )  # the run may have been given more epochs


def stored_skips(repository: Repository) -> dict[str, Skips]:
    """Return the skip lists in the newest checkpoint, by digest, or {} if none can be read."""
    for commit in repository.visible()[-1:]:
        try:
            state = StoredState(repository.tier, commit)
            wanted = [pointer for pointer in state.pieces if pointer.startswith(f"{SKIPS}/")]
            return {
                found.digest: found
                for stored, data in state.read(wanted)
                for found in _list(stored, data)
            }
        except Damaged:  # named by `verify`, which reads every byte
            return {}
    return {}


def _list(stored: StoredPiece, data: Buffer) -> Iterator[Skips]:
    name = stored.piece.dtype.removeprefix("np.array:")
    if name in ("uint8", "uint16", "uint32", "uint64"):
        # Not a valid id list, so its digest cannot match the run's options.
        with suppress(ValueError):
            yield Skips.from_gaps(np.frombuffer(data, dtype=np.dtype(name).newbyteorder("<")))
