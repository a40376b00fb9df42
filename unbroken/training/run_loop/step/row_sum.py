"""Add up the rows of a matrix in the order of the fixed tree over units, with few kernels.

The ranks sum their gradients in *hops*, each of which is an all-to-all within a group. After a hop,
a `Bucket` has one row for each partial sum that it has received. Each row is a `Node` of the tree
(`core/order/tree.py`): the sum over some consecutive units. Only siblings in the tree may be added,
so that the bits do not depend on who computed a unit (I14). For one row per unit and four units:

    depth 1    row 0 += row 1,  row 2 += row 3
    depth 2    row 0 += row 2

With more than `FEW_ROWS` rows, all additions of one depth are one *batch*, which one kernel adds.

A row's true value is the row times 2 to the power of its *shift*. Shifts differ only if the units
have weights such as token counts (`partial.py`).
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
    """The plan of the additions that merge `nodes`, one for each row, as far as the tree allows.

    Attributes:
        is_pairwise: There are so few rows that each addition is a batch of its own.
        remaining: The rows that hold the merged nodes afterwards, in unit order. If `nodes` cover
            all units, only the root remains.
    """

    def __init__(self, nodes: Sequence[Node], num_units: int) -> None:
        self.is_pairwise = len(nodes) <= FEW_ROWS
        batches: defaultdict[int, list[tuple[int, int]]] = defaultdict(list)
        depths = [0] * len(nodes)

        def plan(left: int, right: int) -> int:
            """Note the addition of row `right` to row `left`, which comes after those into both."""
            depths[left] = max(depths[left], depths[right]) + 1
            batches[len(batches) if self.is_pairwise else depths[left]].append((left, right))
            return left

        self.remaining = list(
            merge({node: row for row, node in enumerate(nodes)}, plan, num_units).values()
        )
        # Each batch is a 2 x n array: the numbers of its left rows, and of its right rows.
        self._batches = [np.array(batches[key]).T for key in sorted(batches)]

    def __call__(
        self,
        rows: torch.Tensor | list[torch.Tensor],
        shifts: Indices,
        out: torch.Tensor | None = None,
    ) -> None:
        """Add the rows in place, with the same bits as `partial.add`.

        Args:
            rows: A matrix, or a list of rows if `is_pairwise`.
            shifts: The shift of each row.
            out: Where the root goes, if only the root remains. It may be one of the rows.
        """
        shifts = shifts.copy()
        if out is not None and not self._batches:
            out.copy_(rows[0])
        for batch in self._batches:
            # Of each pair, the row with the smaller shift is scaled down. The sum has the larger.
            exponents = shifts[batch] - shifts[batch].max(axis=0)
            shifts[batch[0]] -= exponents[0]
            left, right = (_index(side, rows[0].device) for side in batch)
            left_rows, right_rows = (
                _scaled(rows[left], exponents[0]),
                _scaled(rows[right], exponents[1]),
            )
            torch.add(
                left_rows,
                right_rows,
                out=left_rows if out is None or batch is not self._batches[-1] else out,
            )
            if isinstance(left, torch.Tensor):  # such an index has given a copy, and not a view
                rows[left] = left_rows


def _index(rows: Indices, device: torch.device) -> Any:
    """Return an index for these rows, one that gives a view if possible."""
    if len(rows) == 1:
        return int(rows[0])
    steps = np.diff(rows)
    if steps[0] > 0 and (steps == steps[0]).all():
        return slice(rows[0], rows[-1] + 1, steps[0])
    return torch.from_numpy(rows).to(device, non_blocking=True)


def _scaled(rows: torch.Tensor, exponents: Indices) -> torch.Tensor:
    """Multiply each row by 2 to the power of its exponent, in place."""
    if not exponents.any():
        return rows
    with np.errstate(under="ignore"):
        factors = np.ldexp(1.0, exponents)
    if len(factors) == 1:
        return rows.mul_(factors.item())
    return rows.mul_(
        torch.from_numpy(factors[:, None]).to(rows.dtype).to(rows.device, non_blocking=True)
    )
