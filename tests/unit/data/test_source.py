"""A data set that answers for many samples at once is asked once per unit, and nothing else
changes.
"""

from __future__ import annotations

import random
from typing import Any

import pytest
import torch

from tests.rigs.sources import bound_source, comparable, take
from unbroken.training.run_loop.data.loader import Batches


class Many:
    """Item i is (i, i squared, a draw of `draws`), one by one or many at once; `calls` counts both
    ways.
    """

    def __init__(self, draws: bool = False, lacks: int | None = None) -> None:
        self.draws, self.lacks, self.calls = draws, lacks, {"one": 0, "many": 0}

    def __len__(self) -> int:
        return 40

    def _item(self, index: int) -> tuple[torch.Tensor, ...]:
        if index == self.lacks:
            raise OSError("cannot read it")
        drawn = random.random() + float(torch.rand(())) if self.draws and index % 3 else 0.0
        return torch.tensor(index), torch.tensor(index**2), torch.tensor(drawn)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, ...]:
        self.calls["one"] += 1
        return self._item(index)

    def __getitems__(self, indices: list[int]) -> list[tuple[torch.Tensor, ...]]:
        self.calls["many"] += 1
        return [self._item(index) for index in indices]


class OneByOne:
    """The same without the way for many."""

    def __init__(self, dataset: Many) -> None:
        self.dataset = dataset

    def __len__(self) -> int:
        return len(self.dataset)

    def __getitem__(self, index: int) -> Any:
        return self.dataset[index]


def drawing(samples: list[Any]) -> list[torch.Tensor]:
    """A collation that goes on in the streams of the last sample."""
    return [*(torch.stack(column) for column in zip(*samples, strict=True)), torch.rand(2)]


@pytest.mark.parametrize("draws", [False, True])
def test_one_call_per_unit_gives_what_one_call_per_sample_gives(draws: bool) -> None:
    many = Many(draws)
    found = comparable(
        take(bound_source(Batches(many, global_batch=8, seed=7, collate_fn=drawing)), 6)
    )
    assert found == comparable(
        take(
            bound_source(
                Batches(OneByOne(Many(draws)), global_batch=8, seed=7, collate_fn=drawing)
            ),
            6,
        )
    )
    assert many.calls["many"] < 3 if draws else many.calls == {"one": 0, "many": len(found) + 1}, (
        "random numbers belong to a sample"
    )


def test_a_mixture_asks_each_data_set_once_per_unit() -> None:
    sets = {"a": Many(), "b": Many(), "c": OneByOne(Many())}
    weights = dict.fromkeys(sets, 1)
    found = comparable(
        take(bound_source(Batches(sets, weights=weights, global_batch=24, seed=7)), 3)
    )
    alone = {name: OneByOne(Many()) for name in sets}
    assert found == comparable(
        take(bound_source(Batches(alone, weights=weights, global_batch=24, seed=7)), 3)
    )
    assert sets["a"].calls["one"] == sets["b"].calls["one"] == 0  # type: ignore[attr-defined]


def test_a_sample_that_cannot_be_read_is_named() -> None:
    with pytest.raises(OSError, match="cannot read it") as caught:
        take(bound_source(Batches(Many(lacks=17), global_batch=8, seed=7)), 5)
    assert any("while loading sample 17 for unit" in note for note in caught.value.__notes__)


def test_a_wrong_number_of_samples_is_not_taken_for_the_right_ones() -> None:
    class Splits(Many):
        def __getitems__(self, indices: list[int]) -> list[tuple[torch.Tensor, ...]]:
            return super().__getitems__(indices) * 2

    assert comparable(take(bound_source(Batches(Splits(), global_batch=8)), 3)) == comparable(
        take(bound_source(Batches(Many(), global_batch=8)), 3)
    )


def test_what_a_wrapper_does_to_a_sample_is_not_left_out() -> None:
    """It passes on whatever it does not know, `__getitems__` included, which knows nothing of its
    own `__getitem__`.
    """

    class Doubles(OneByOne):
        def __getitem__(self, index: int) -> Any:
            return tuple(2 * part for part in self.dataset[index])

        def __getattr__(self, name: str) -> Any:
            return getattr(self.dataset, name)

    class Inherits(Many):
        def __getitem__(self, index: int) -> tuple[torch.Tensor, ...]:
            return tuple(2 * part for part in self._item(index))

    for data in (Doubles(Many()), Inherits(), {"a": Doubles(Many()), "b": Doubles(Many())}):
        weights = {"a": 1, "b": 1} if isinstance(data, dict) else None
        for unit in take(bound_source(Batches(data, weights=weights, global_batch=8)), 3):
            assert unit.data[0].tolist() == [2 * (i % 40) for i in unit.ids.tolist()]
