"""A loader with a stateful sampler, resumed at any batch, yields what it does in plain PyTorch."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

from tests.rigs.samplers import SAMPLERS, SIZE, Base, CountsEpochs
from tests.rigs.sources import one_ahead, stored_and_rebuilt
from unbroken.data.order_state import OrderState
from unbroken.data.positioned import PositionedLoader
from unbroken.data.split import SplitChange
from unbroken.state.rng import RngState

EPOCHS, BATCHES = 3, 4


class Augmented(Base):
    def __init__(self) -> None:
        self.rng = np.random.default_rng(4)

    def __getitem__(self, index: int) -> float:
        return index + self.rng.random()


class Mismatch(Exception):
    """The loader has findings about its resume."""


def train(
    sampler: Any,
    fetch: Callable[..., Any],
    peeks: bool,
    *,
    is_tracked: bool = True,
    saved: Any = None,
) -> tuple[list, list]:
    """Return what each step saw, and a checkpoint after each step."""
    torch.manual_seed(0)
    loader, streams = (
        DataLoader(Augmented(), batch_size=6, sampler=sampler),
        RngState(0, torch.device("cpu")),
    )
    placed = PositionedLoader(loader if is_tracked else [], 0)
    seen, checkpoints = [], []
    first, done = saved["position"] if saved else (0, 0)
    for epoch in range(first, EPOCHS):
        if saved:
            streams.write(saved["rng"])
            placed.enter(epoch, streams, saved["loader"], done)
        else:
            placed.begin(epoch, streams)
        for batch in fetch(loader):
            if saved:
                placed.catch_up(streams, saved["rng"], saved["loader"])
            saved, done = None, done + 1
            seen.append(
                (
                    batch.tolist(),
                    float(torch.rand(())),
                    next(iter(loader)).tolist() if peeks and done == 2 else None,
                )
            )
            checkpoints.append(
                {"position": (epoch, done), "rng": streams.read(), "loader": placed.state()}
            )
        done = 0
    if mismatch := placed.mismatch():
        raise Mismatch(*mismatch)
    return seen, checkpoints


@pytest.mark.matrix(quick=2)
@pytest.mark.parametrize("peeks", [False, True])
@pytest.mark.parametrize("fetch", [iter, one_ahead])
@pytest.mark.parametrize("sampler", SAMPLERS)
def test_a_resume_yields_the_batches_of_plain_pytorch(
    sampler: type, fetch: Callable[..., Any], peeks: bool
) -> None:
    plain, _ = train(sampler(), fetch, peeks, is_tracked=False)
    seen, checkpoints = train(sampler(), fetch, peeks)
    assert seen == plain
    # Each resume starts from a checkpoint that the previous one has written.
    for step in range(BATCHES + 1, 2 * BATCHES):
        seen, checkpoints = train(
            sampler(), fetch, peeks, saved=stored_and_rebuilt(checkpoints[step - 1 - len(plain)])
        )
        assert seen == plain[step:]


def test_an_order_that_cannot_be_restored_is_reported() -> None:
    seeds = itertools.count()

    class Hidden(Base):
        def __iter__(self) -> Iterator[int]:
            return iter(random.Random(next(seeds)).sample(range(SIZE), SIZE))

    _, checkpoints = train(Hidden(), iter, peeks=False)
    with pytest.raises(Mismatch, match=r"DIFFERED.*Hidden.* did not repeat its order"):
        train(Hidden(), iter, peeks=False, saved=checkpoints[1])


def test_settings_that_training_did_not_change_come_from_the_script() -> None:
    old, new = CountsEpochs(), CountsEpochs()
    old.limit, new.limit = 1, 2
    state = OrderState(DataLoader(range(SIZE), sampler=old))
    list(old)
    OrderState(DataLoader(range(SIZE), sampler=new)).write(state.read())
    assert (new.epoch, new.limit) == (1, 2)


@pytest.mark.parametrize(
    ("now", "done", "expected"),
    [
        ({"batch": 4, "accumulation": 2, "batches": 20}, 3, 6),
        ({"world_size": 3, "batches": 7}, 4, 2),
        ({"accumulation": 4}, 7, 4),
        ({"batch": 0, "batches": 30}, 3, 9),
        ({"world_size": 3, "batches": 7}, 10, 7),
    ],
)
def test_a_position_is_converted_to_another_split(
    now: dict[str, int], done: int, expected: int
) -> None:
    before = {"batch": 8, "accumulation": 1, "world_size": 2, "batches": 10}
    assert SplitChange(before, before | now).batches(done) == expected
