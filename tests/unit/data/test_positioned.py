"""A pass over somebody else's loader can be entered anywhere, with the random numbers that its
batches had.
"""

from __future__ import annotations

from typing import Any

import pytest
import torch
from accelerate import skip_first_batches
from torch.utils.data import DataLoader, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from unbroken.data.positioned import PositionedLoader
from unbroken.state.rng import RngState

BATCHES = 5


class Flow(IterableDataset[int]):
    def __iter__(self) -> Any:
        return iter(range(4))


def loader_of(**settings: Any) -> DataLoader[torch.Tensor]:
    return DataLoader(torch.arange(2 * BATCHES), batch_size=2, shuffle=True, **settings)


def read(loader: Any, placed: PositionedLoader, num: int = BATCHES) -> list[list[float]]:
    """The first batches; between them the process draws, as training does."""
    found, iterator = [], iter(loader)
    for _ in range(num):
        batch = next(iterator)
        torch.rand(3)
        found.append(batch.tolist())
    return found


@pytest.mark.matrix(quick=5)
@pytest.mark.parametrize("is_skipped_here", [True, False])
@pytest.mark.parametrize("own", [True, False])
@pytest.mark.parametrize("done", range(1, BATCHES))
def test_I7_a_pass_that_is_entered_in_its_middle_gives_the_batches_that_were_to_come(
    done: int, own: bool, is_skipped_here: bool
) -> None:
    torch.manual_seed(1)
    settings = {"generator": torch.Generator().manual_seed(5)} if own else {}
    streams, loader = RngState(0, torch.device("cpu")), loader_of(**settings)
    placed = PositionedLoader(loader, rank=0)
    placed.begin(0, streams)
    first = read(loader, placed, done)
    saved, now = placed.state(), streams.read()
    torch.manual_seed(1)
    placed.begin(0, streams, None if not own else {"generators": saved["at_pass"]["generators"]})
    whole = read(loader, placed)
    assert whole[:done] == first
    after_whole = placed.state()["generators"], torch.rand(1)

    torch.manual_seed(99)  # another process
    settings = {"generator": torch.Generator().manual_seed(6)} if own else {}
    streams, loader = RngState(0, torch.device("cpu")), loader_of(**settings)
    placed = PositionedLoader(loader, rank=0)
    placed.enter(0, streams, saved, skip=done if is_skipped_here else 0)
    iterator = iter(loader if is_skipped_here else skip_first_batches(loader, done))
    rest = [next(iterator)]
    placed.catch_up(streams, now, saved)
    for _ in range(BATCHES - done - 1):
        torch.rand(3)
        rest.append(next(iterator))
    torch.rand(3)
    assert [batch.tolist() for batch in rest] == whole[done:]
    assert (len(placed.state()["generators"]), torch.rand(1)) == (
        len(after_whole[0]),
        after_whole[1],
    ), "and the process draws on as it would"
    assert all(map(torch.equal, placed.state()["generators"], after_whole[0]))


def test_what_does_not_come_again_exactly_is_told_and_a_loader_gets_its_own_sampler_back() -> None:
    assert "num_workers=0 keeps them" in PositionedLoader(loader_of(num_workers=1), 0).inexact
    assert "iterable" in PositionedLoader(DataLoader(Flow()), 0).inexact
    loader = loader_of()
    before = loader.batch_sampler
    placed = PositionedLoader(loader, 0)
    assert loader.batch_sampler is not before
    rebuilt = type(loader.batch_sampler)(range(4), 3, drop_last=False)
    assert type(rebuilt) is type(before) and list(rebuilt) == [[0, 1, 2], [3]]
    assert (placed.inexact, len(loader.batch_sampler), loader.batch_sampler.batch_size) == (
        "",
        BATCHES,
        2,
    )
    placed.remove()
    placed.remove()
    assert loader.batch_sampler is before


@pytest.mark.long
def test_batches_of_workers_are_left_out_by_number_for_one_pass() -> None:
    loader = DataLoader(range(2 * BATCHES), batch_size=2, num_workers=1)
    placed = PositionedLoader(loader, 0)
    placed.begin(0, RngState(0, torch.device("cpu")), skip=3)
    assert placed.can_skip
    assert [len(list(loader)) for _ in range(2)] == [BATCHES - 3, BATCHES]
    assert not PositionedLoader(DataLoader(Flow()), 0).can_skip


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")  # torchdata's call
def test_an_order_that_is_drawn_as_soon_as_a_pass_begins_is_the_loaders_own() -> None:
    def fresh() -> StatefulDataLoader[int]:
        return StatefulDataLoader(
            range(30),
            batch_size=2,
            shuffle=True,
            num_workers=1,
            generator=torch.Generator().manual_seed(5),
        )

    placed = fresh()
    PositionedLoader(placed, 0).begin(0, RngState(0, torch.device("cpu")))
    assert [batch.tolist() for batch in placed] == [batch.tolist() for batch in fresh()]
