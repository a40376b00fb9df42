"""Cut boxes (rectangular regions) out of tensors' bytes, and join them, for resharding.

`place` is the box that a stored piece covers, and `box` is the wanted part of it. Both are in the
coordinates of the global tensor. If a shard has rows 100 to 199 and a rank wants rows 150 to 159,
`spans` names the chunks with those ten rows, and no others need to be read.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from unbroken.core.journal.records import StoredPiece
from unbroken.core.ports import Buffer
from unbroken.core.tensors.boxes import Box, misfit
from unbroken.store.packs.loading import allocate

Array = np.ndarray[Any, Any]


def spans(stored: StoredPiece, place: Box, box: Box) -> Iterator[tuple[int, int, int]]:
    """Yield (chunk, start, end) for the rows that contain `box`, in a piece that covers the box
    `place`.
    """
    size = stored.size_bytes
    first, last = 0, size
    if place.shape:
        row = size // place.shape[0]
        first = (box.offsets[0] - place.offsets[0]) * row
        last = first + box.shape[0] * row
    at = 0
    for extent in stored.extents:
        start, end = max(first, at), min(last, at + extent.length)
        if start < end:
            yield extent.chunk, extent.offset + start - at, extent.offset + end - at
        at += extent.length


def cut(rows: Buffer, place: Box, box: Box, item: int) -> Array:
    """Copy `box` out of the rows that contain it, with `item` bytes per element.

    The result has the box's shape, and one more dimension for the bytes of an element.
    """
    if not place.shape:
        return np.frombuffer(rows, np.uint8)
    table = np.frombuffer(rows, np.uint8).reshape(box.shape[0], *place.shape[1:], item)
    return np.ascontiguousarray(table[(slice(None), *box.slices(place)[1:])])


def crop(data: Buffer, place: Box, box: Box, item: int) -> memoryview:
    """Return the bytes of `box` from those of `place`, which contains it.

    Copies only if they are not contiguous.
    """
    table = np.frombuffer(data, np.uint8).reshape(*place.shape, item)
    return np.ascontiguousarray(table[box.slices(place)]).reshape(-1).data


def join(want: Box, parts: Sequence[tuple[Box, Buffer]], item: int) -> memoryview:
    """Assemble the bytes of the box `want` from `parts`, with `item` bytes per element.

    Parts with the same box count once. Costs one copy, or none if a part is exactly `want`. Raises
    ValueError if the parts do not cover the box exactly.
    """
    found = {place: data for place, data in parts if place.volume}
    if want in found:
        return memoryview(found[want]).cast("B")
    if not want.volume:
        return memoryview(b"")
    needed = {place: common for place in found if (common := place.common(want))}
    if reason := misfit(want, needed.values()):
        raise ValueError(reason)
    memory = allocate(want.volume * item)
    out = np.frombuffer(memory, np.uint8).reshape(*want.shape, item)
    for place, common in needed.items():
        out[common.slices(want)] = np.frombuffer(found[place], np.uint8).reshape(
            *place.shape, item
        )[common.slices(place)]
    return memory
