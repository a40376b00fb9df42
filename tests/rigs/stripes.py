"""Read `Stripes` through runs that follow each other with different numbers of ranks."""

import random
from collections.abc import Callable, Iterator
from typing import Any

import torch

from tests.rigs.loader_lives import Resumable, as_stored
from unbroken.core.order.units import blocks
from unbroken.data.source import Source, Unit
from unbroken.state.rebuild import rebuild
from unbroken.training.run_loop.data.cursor import Cursor
from unbroken.training.run_loop.data.loader import as_source
from unbroken.training.run_loop.data.stripes import Stripes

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
