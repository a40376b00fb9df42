"""Arithmetic on boxes: rectangular regions of a tensor, given by offsets and shape."""

from __future__ import annotations

import functools
import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

Numbers = tuple[int, ...]


class Box(NamedTuple):
    """A box inside a tensor; one without dimensions holds the one element of a scalar."""

    offsets: Numbers
    shape: Numbers

    @property
    def volume(self) -> int:
        """Number of elements."""
        return math.prod(self.shape)

    @property
    def ends(self) -> Numbers:
        return tuple(start + length for start, length in zip(self.offsets, self.shape, strict=True))

    def common(self, other: Box) -> Box | None:
        """Return the intersection, or None."""
        starts = tuple(map(max, self.offsets, other.offsets))
        ends = tuple(map(min, self.ends, other.ends))
        if any(start >= end for start, end in zip(starts, ends, strict=True)):
            return None
        return Box(starts, tuple(end - start for start, end in zip(starts, ends, strict=True)))

    def slices(self, inside: Box) -> tuple[slice, ...]:
        """Return the slices that select this box from an array that holds the enclosing box
        `inside`.
        """
        return tuple(
            slice(at - base, at - base + length)
            for at, base, length in zip(self.offsets, inside.offsets, self.shape, strict=True)
        )


def whole(shape: Sequence[int]) -> Box:
    """Return the box that covers a whole tensor of this shape."""
    return _whole(tuple(shape))


@functools.lru_cache(4096)
def _whole(shape: tuple[int, ...]) -> Box:
    return Box((0,) * len(shape), tuple(shape))


def flat_range(shape: Sequence[int], start: int, end: int) -> list[Box]:
    """Return the boxes that hold elements [start, end) of a tensor in C order.

    There are at most two per dimension. For the shape (4, 10), the elements [7, 32) are the end of
    row 0, the whole rows 1 and 2, and the start of row 3.
    """
    if start >= end:
        return []
    if not shape:
        return [whole(shape)]
    row = math.prod(shape[1:])

    def within(number: int) -> list[Box]:
        inner = flat_range(shape[1:], max(0, start - number * row), min(row, end - number * row))
        return [Box((number, *box.offsets), (1, *box.shape)) for box in inner]

    first, stop = -(-start // row), end // row
    if first > stop:
        return within(stop)
    rows = (
        [Box((first, *(0 for _ in shape[1:])), (stop - first, *shape[1:]))] if first < stop else []
    )
    return [*within(first - 1), *rows, *within(stop)]


def coalesce(boxes: Iterable[Box]) -> list[Box]:
    """Merge disjoint boxes that together form a larger box. The result is sorted."""
    found = list(boxes)
    num_dims = len(found[0].shape) if len(found) > 1 else 0
    for d in reversed(range(num_dims)):
        # A line is the boxes that differ only in dimension d. Its neighbours are merged.
        lines: dict[tuple[int, ...], list[Box]] = {}
        for box in sorted(found):
            line = lines.setdefault(
                (*box.offsets[:d], *box.offsets[d + 1 :], *box.shape[:d], *box.shape[d + 1 :]), []
            )
            if line and line[-1].ends[d] == box.offsets[d]:
                line[-1] = Box(
                    line[-1].offsets,
                    (*box.shape[:d], line[-1].shape[d] + box.shape[d], *box.shape[d + 1 :]),
                )
            else:
                line.append(box)
        found = [box for line in lines.values() for box in line]
    return sorted(found)


def misfit(region: Box, boxes: Iterable[Box]) -> str:
    """Explain why the boxes do not tile the region exactly, or return "". Empty boxes are ignored.

    Costs O(n log n), plus one comparison per pair that overlaps along the most finely cut
    dimension.
    """
    found = [box for box in boxes if box.volume]
    dims = len(region.shape)
    for box in found:
        if len(box.offsets) != dims or len(box.shape) != dims:
            return f"a shard has {len(box.shape)} dimensions, expected {dims}"
        if box.common(region) != box:
            return (
                f"a shard at {list(box.offsets)} of {list(box.shape)} leads outside "
                f"{list(region.shape)}"
            )
    volume = sum(box.volume for box in found)
    if volume > region.volume:
        return f"its shards overlap: they hold {volume} elements, expected {region.volume}"
    if dims:
        # Sweep along one dimension. Only the boxes that have not ended yet can overlap the next.
        along = max(range(dims), key=lambda d: len({box.offsets[d] for box in found}))
        found.sort(key=lambda box: box.offsets[along])
        open_boxes: list[Box] = []
        for box in found:
            open_boxes = [other for other in open_boxes if other.ends[along] > box.offsets[along]]
            if clash := next((other for other in open_boxes if other.common(box)), None):
                return f"its shards at {list(clash.offsets)} and {list(box.offsets)} overlap"
            open_boxes.append(box)
    if volume < region.volume:
        return f"shards of it are missing: {volume} of {region.volume} elements are there"
    return ""
