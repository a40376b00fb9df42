"""Boxes of stored tensors: what is read, and what is put together, has the bytes of the
whole (I3).
"""

from __future__ import annotations

import itertools

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from unbroken.core.journal.records import Extent, Piece, StoredPiece
from unbroken.core.tensors.boxes import Box, whole
from unbroken.store.packs.ranges import cut, join, spans


def tensor(shape: tuple[int, ...]) -> np.ndarray:
    return np.arange(int(np.prod(shape)), dtype=np.float32).reshape(shape)


def tiles(shape: tuple[int, ...], cuts: list[list[int]]) -> list[Box]:
    """The boxes between these cuts along each dimension, empty ones included."""
    edges = [
        sorted({0, size, *(c % (size + 1) for c in own)})
        for size, own in zip(shape, cuts, strict=True)
    ]
    found = [Box((0,) * len(shape), (0,) * len(shape))]
    for corner in itertools.product(*(list(itertools.pairwise(e)) for e in edges)):
        found.append(Box(tuple(a for a, _ in corner), tuple(b - a for a, b in corner)))
    return found


SHAPES = st.lists(st.integers(1, 7), min_size=1, max_size=3)


@given(SHAPES, st.data())
def test_any_box_comes_out_of_any_tiles(sizes: list[int], data: st.DataObject) -> None:
    shape = tuple(sizes)
    value = tensor(shape)
    cuts = [data.draw(st.lists(st.integers(0, 7), max_size=3)) for _ in shape]
    parts = [
        (box, np.ascontiguousarray(value[box.slices(whole(shape))]).tobytes())
        for box in tiles(shape, cuts)
    ]
    parts += parts[:2]  # what two ranks hold counts once
    start = [data.draw(st.integers(0, n)) for n in shape]
    want = Box(
        tuple(start),
        tuple(data.draw(st.integers(0, n - a)) for n, a in zip(shape, start, strict=True)),
    )
    assert (
        bytes(join(want, parts, 4))
        == np.ascontiguousarray(value[want.slices(whole(shape))]).tobytes()
    )


def test_parts_that_do_not_make_up_the_box_are_an_error() -> None:
    with pytest.raises(ValueError, match="missing: 8 of 12"):
        join(whole((3, 4)), [(Box((0, 0), (2, 4)), bytes(32))], 4)
    with pytest.raises(ValueError, match="overlap"):
        join(whole((3, 4)), [(Box((0, 0), (2, 4)), bytes(32)), (Box((1, 0), (1, 4)), bytes(16))], 4)


def test_a_part_that_is_the_box_is_not_copied() -> None:
    data = bytearray(32)
    view = join(
        Box((2, 0), (2, 4)), [(Box((0, 0), (2, 4)), bytes(32)), (Box((2, 0), (2, 4)), data)], 4
    )
    data[0] = 7
    assert view[0] == 7


@given(SHAPES, st.integers(1, 50), st.data())
def test_a_box_is_read_from_the_chunks_of_its_rows_alone(
    sizes: list[int], chunk_bytes: int, data: st.DataObject
) -> None:
    shape = tuple(sizes)
    value = tensor(shape)
    raw = value.tobytes()
    extents = tuple(
        Extent(i, 0, len(raw[at : at + chunk_bytes]))
        for i, at in enumerate(range(0, len(raw), chunk_bytes))
    )
    stored = StoredPiece(
        piece=Piece(pointer="/x", dtype="float32", shape=shape),
        size_bytes=len(raw),
        digest="",
        extents=extents,
    )
    start = [data.draw(st.integers(0, n - 1)) for n in shape]
    box = Box(
        tuple(start),
        tuple(data.draw(st.integers(1, n - a)) for n, a in zip(shape, start, strict=True)),
    )
    rows, first, last = bytearray(), None, -1
    for number, begin, end in spans(stored, whole(shape), box):
        rows += raw[number * chunk_bytes :][begin:end]
        first, last = number if first is None else first, number
    assert (
        cut(rows, whole(shape), box, 4).tobytes()
        == np.ascontiguousarray(value[box.slices(whole(shape))]).tobytes()
    )
    row = len(raw) // shape[0]
    assert (first, last) == (
        box.offsets[0] * row // chunk_bytes,
        (box.ends[0] * row - 1) // chunk_bytes,
    )
