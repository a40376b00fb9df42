"""Bind data sources to ranks, read their units, and store their state, without a run."""

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from unbroken.core.order.units import blocks
from unbroken.state.flatten import flatten, view
from unbroken.state.rebuild import rebuild
from unbroken.training.run_loop.data.loader import Source, Unit, as_source


def shuffled_rows(rows: dict[str, list[Any]], indices: list[int]) -> dict[str, list[Any]]:
    """The block of rows in another order, always the same."""
    order = np.random.default_rng([7, indices[0]]).permutation(len(indices))
    return {name: [column[i] for i in order] for name, column in rows.items()}


def bound_source(
    data: Any, units: int = 4, rank: int = 0, world_size: int = 1, **options: Any
) -> Source:
    source = as_source(data, units=units, rank=rank, world_size=world_size, **options)
    source.bind(
        units=units, block=blocks(units, world_size)[rank], rank=rank, world_size=world_size
    )
    return source


def take(source: Source, num_steps: int) -> list[Unit]:
    """The source's units of its next `num_steps` steps."""
    units: list[Unit] = []
    first = None
    for unit in source.units():
        first = unit.step if first is None else first
        if unit.step >= first + num_steps:
            break
        units.append(unit)
    source.close()
    return units


def comparable(units: list[Unit]) -> list[Any]:
    """Comparable: (step, unit, ids, weight, numbers without the worker's)."""
    return [
        (
            u.step,
            u.unit,
            u.ids.tolist(),
            u.weight,
            None if u.data is None else [part.tolist() for part in u.data[:4]],
        )
        for u in units
    ]


def units_of_all_ranks(
    make: Callable[[], Any], world_size: int, units: int = 4, num_steps: int = 12
) -> list[Any]:
    found = [
        comparable(take(bound_source(make(), units, rank, world_size), num_steps))
        for rank in range(world_size)
    ]
    return sorted((unit for rank in found for unit in rank), key=lambda unit: unit[:2])


def one_ahead(loader: Any) -> Iterator[Any]:
    """Fetch as Accelerate does."""
    batches = iter(loader)
    current = next(batches)
    for following in batches:
        yield current
        current = following
    yield current


def stored_and_rebuilt(state: Any) -> Any:
    return rebuild(
        {item.piece.pointer: (item.piece, bytes(view(item))) for item in flatten(state, "/s")}, "/s"
    )
