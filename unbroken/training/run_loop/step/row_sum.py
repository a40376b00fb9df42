"""Complete the tree over units on a matrix whose rows are partial sums, with a number of kernels
logarithmic in the number of rows.

A `Bucket` calls this after each hop, with one row for each partial sum that it has received.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from unbroken.core.order.tree import Node, merge

FEW_ROWS = 8
"""Up to this many rows are added one pair at a time, so they need not lie in one tensor."""

Indices = NDArray[np.int64]


class RowSum:
    """The additions that merge `nodes` as far as the tree allows.

    Independent additions are batched.

    Attributes:
        remaining: The rows that hold the merged nodes afterwards, in unit order. If `nodes` cover
            all units, only the root remains.
    """

    def __init__(self, nodes: Sequence[Node], num_units: int) -> None:
        self.is_pairwise = len(nodes) <= FEW_ROWS
        batches: defaultdict[int, list[tuple[int, int]]] = defaultdict(list)
        depths = [0] * len(nodes)

        def plan(left: int, right: int) -> int:
            depths[left] = max(depths[left], depths[right]) + 1
            batches[len(batches) if self.is_pairwise else depths[left]].append((left, right))
            return left

        self.remaining = list(
            merge({node: row for row, node in enumerate(nodes)}, plan, num_units).values()
        )
        self._batches = [np.array(batches[key]).T for key in sorted(batches)]

    def __call__(
        self,
        rows: torch.Tensor | list[torch.Tensor],
        shifts: Indices,
        out: torch.Tensor | None = None,
    ) -> None:
        """Add the rows in place, with the bits of `partial.add`.

        Row i lacks a factor of `2 ** shifts[i]`.

        The rows may be a list if `is_pairwise`. If only the root remains, `out` may name where it
        goes, which can be one of the rows.
        """
        shifts = shifts.copy()
        if out is not None and not self._batches:
            out.copy_(rows[0])
        for batch in self._batches:
            exponents = shifts[batch] - shifts[batch].max(axis=0)
            shifts[batch[0]] -= exponents[0]
            left, right = (_index(side, rows[0].device) for side in batch)
            ours, theirs = _scaled(rows[left], exponents[0]), _scaled(rows[right], exponents[1])
            torch.add(
                ours, theirs, out=ours if out is None or batch is not self._batches[-1] else out
            )
            if isinstance(left, torch.Tensor):
                rows[left] = ours


def _index(rows: Indices, device: torch.device) -> Any:
    """Return an index for these rows, one that gives a view if possible."""
    if len(rows) == 1:
        return int(rows[0])
    steps = np.diff(rows)
    if steps[0] > 0 and (steps == steps[0]).all():
        return slice(rows[0], rows[-1] + 1, steps[0])
    return torch.from_numpy(rows).to(device, non_blocking=True)


def _scaled(rows: torch.Tensor, exponents: Indices) -> torch.Tensor:
    if not exponents.any():
        return rows
    with np.errstate(under="ignore"):
        factors = np.ldexp(1.0, exponents)
    if len(factors) == 1:
        return rows.mul_(factors.item())
    return rows.mul_(
        torch.from_numpy(factors[:, None]).to(rows.dtype).to(rows.device, non_blocking=True)
    )
