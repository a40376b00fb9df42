"""Lay tensors out in one flat vector that can be cut into equal, aligned slices for the ranks.

The reduction sends many gradients in one collective this way, and each rank sums one slice.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise

import torch

ALIGN = 64
"""Tensors and slices start at multiples of this many elements.

CUDA's norms add in another order at an unaligned address.
"""

Sums = list[torch.Tensor | None]
"""A sum over some units for each tensor, or None if none of them had a value."""


def sum_type(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which gradients of this dtype are summed."""
    return torch.float32 if dtype.is_floating_point and dtype.itemsize < 4 else dtype


class FlatLayout:
    """The positions of tensors in a flat vector, in elements.

    Attributes:
        spans: The start and stop of each tensor.
        size: The padded length of the vector.
        chunks: The start and stop of the parts that are exchanged at once. Each has about
            `chunk_size` elements at most.
    """

    def __init__(self, sizes: Sequence[int], world_size: int, chunk_size: int) -> None:
        *starts, end = accumulate((_round_up(size, ALIGN) for size in sizes), initial=0)
        self.spans = [(start, start + size) for start, size in zip(starts, sizes, strict=True)]
        self.size = _round_up(max(end, 1), world_size * ALIGN)
        num_chunks = -(-self.size // _round_up(chunk_size, world_size * ALIGN))
        step = _round_up(-(-self.size // num_chunks), world_size * ALIGN)
        self.chunks: list[tuple[int, int]] = list(pairwise([*range(0, self.size, step), self.size]))

    def gaps(self) -> list[slice]:
        """Return the padding."""
        return [
            slice(stop, start)
            for (_, stop), (start, _) in pairwise([*self.spans, (self.size, 0)])
            if stop < start
        ]

    def overlaps(self, start: int, stop: int) -> Iterator[tuple[int, slice, slice]]:
        """Yield each tensor that reaches into a chunk: its number, and the common elements within
        the tensor and within the chunk.
        """
        for number, (first, end) in enumerate(self.spans):
            low, high = max(first, start), min(end, stop)
            if low < high:
                yield number, slice(low - first, high - first), slice(low - start, high - start)


def _round_up(size: int, step: int) -> int:
    return -(-size // step) * step
