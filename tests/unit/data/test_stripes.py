"""A stream cut into stripes is the same at any number of ranks, from any step on."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

import pytest
import torch

from tests.rigs.loader_lives import Resumable, as_stored
from unbroken.core.errors import LayoutMismatch
from unbroken.core.order.ledger import check_same
from unbroken.core.order.units import blocks
from unbroken.data.cursor import Cursor
from unbroken.data.loader import as_source
from unbroken.data.source import Source, Unit
from unbroken.data.stripes import Stripes
from unbroken.state.rebuild import rebuild

UNITS = 4


class Noisy(Resumable):
    """Adds a draw to what is read; stripes are of different lengths."""

    def __iter__(self) -> Iterator[torch.Tensor]:
        for batch in super().__iter__():
            yield batch + 100 * self.seed + random.random()


def stripes() -> Stripes:
    return Stripes(lambda unit, units: Noisy(5 + unit, seed=unit), units=UNITS)


def opened(make: Callable[[], Stripes], rank: int, world_size: int) -> tuple[Source, Cursor]:
    source = as_source(make(), rank=rank, world_size=world_size)
    block = blocks(UNITS, world_size)[rank]
    source.bind(units=UNITS, block=block, rank=rank, world_size=world_size)
    return source, Cursor(source, block)


def values(unit: Unit) -> list[Any]:
    return list((unit.data["i"] if isinstance(unit.data, dict) else unit.data).tolist())


def lives(
    *worlds: tuple[int, int], repeated: int = 0, make: Callable[[], Stripes] = stripes
) -> list[Any]:
    """(step, unit, values) of runs of (ranks, last step) that follow each other; `repeated` is a
    step whose units are handed out twice.
    """
    came_out: list[Any] = []
    state: dict[str, Any] = {}
    done = 0
    for world_size, last in worlds:
        kept: dict[str, Any] = {}
        for rank in range(world_size):
            source, cursor = opened(make, rank, world_size)
            cursor.start(done + 1, state)
            for step in range(done + 1, last + 1):
                units = [cursor.take(step, unit) for unit in cursor.block]
                if step == repeated and units:
                    cursor.repeat(step)
                    assert [values(cursor.take(step, unit)) for unit in cursor.block] == [
                        values(unit) for unit in units
                    ]
                came_out += [(unit.step, unit.unit, values(unit)) for unit in units]
            kept |= rebuild(as_stored(source.state()), "/loader") if cursor.block else {}
            source.close()
        state, done = kept, last
    return sorted(came_out)


@pytest.mark.long
def test_I7_a_stream_goes_on_at_any_number_of_ranks() -> None:
    whole = lives((1, 30))
    assert [(step, unit) for step, unit, _ in whole] == [
        (step, unit) for step in range(1, 31) for unit in range(UNITS)
    ]
    assert lives((3, 30)) == lives((2, 30), repeated=12) == whole
    assert lives((3, 5), (2, 6), (5, 16), (1, 17), (3, 30), repeated=6) == whole


def test_each_stripe_is_read_once_in_each_of_its_passes() -> None:
    for unit in range(UNITS):
        own = [
            int(found[0]) - 100 * unit
            for step, number, found in lives((3, 8), (2, 30))
            if number == unit
        ]
        length = 5 + unit
        assert all(
            sorted(own[start : start + length]) == list(range(length))
            for start in range(0, 3 * length, length)
        )


def test_another_number_of_stripes_is_refused() -> None:
    with pytest.raises(LayoutMismatch, match="stripes: the run was created with 4, now it is 8"):
        check_same(
            as_source(stripes()).facts(),
            as_source(Stripes(lambda unit, units: None, units=8)).facts(),
        )
    with pytest.raises(
        ValueError, match="cut into 4 stripes, one per unit: leave units= of the Run out"
    ):
        as_source(stripes(), units=8)
    with pytest.raises(ValueError, match="units must be an integer from 1"):
        Stripes(lambda unit, units: None, units=0)


def test_a_stripe_without_a_position_is_refused() -> None:
    source = as_source(Stripes(lambda unit, units: islice([1], 1), units=1))
    with pytest.raises(
        TypeError,
        match="stripe 0 is a islice without state_dict: its position could not be restored",
    ):
        source.bind(units=1, block=range(1), rank=0, world_size=1)
