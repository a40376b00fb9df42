"""Hugging Face's streams, with the real library: every row once in each pass, wherever it was
interrupted; what loses rows is refused.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Any

import datasets
import pytest
from torchdata.stateful_dataloader import StatefulDataLoader

from tests.rigs.loader_lives import as_stored
from tests.rigs.sources import shuffled_rows
from unbroken.state.rebuild import rebuild
from unbroken.training.run_loop.data.loader import Source, as_source

# In torchdata's own constructor.
pytestmark = pytest.mark.filterwarnings("ignore:'set_vital' is deprecated:UserWarning")
NUM, SIZE = 96, 4
PASS = NUM // SIZE
datasets.disable_progress_bars()


def table() -> datasets.IterableDataset:
    """Numbered rows in eight shards."""
    return datasets.Dataset.from_dict({"i": list(range(NUM))}).to_iterable_dataset(num_shards=8)


def stream() -> datasets.IterableDataset:
    return table().map(shuffled_rows, batched=True, batch_size=5, with_indices=True)


def direct() -> Any:
    return stream().batch(SIZE).with_format("torch")


def loader(num_workers: int) -> Callable[[], Any]:
    return lambda: StatefulDataLoader(
        stream().with_format("torch"),
        batch_size=SIZE,
        num_workers=num_workers,
        snapshot_every_n_steps=3,
    )


def opened(data: Any) -> Source:
    source = as_source(data, units=1, rank=0, world_size=1)
    source.bind(units=1, block=range(1), rank=0, world_size=1)
    return source


def rows(source: Source, num_batches: int) -> list[list[int]]:
    return [unit.data["i"].tolist() for unit in islice(source.units(), num_batches)]


@pytest.mark.long
@pytest.mark.parametrize(
    "make", [direct, loader(0), loader(2)], ids=["direct", "loader", "workers"]
)
def test_a_stream_of_hugging_faces_is_whole_in_every_pass(make: Callable[[], Any]) -> None:
    source = opened(make())
    whole = rows(source, 3 * PASS)
    source.close()
    passes = [
        [row for batch in whole[start : start + PASS] for row in batch]
        for start in range(0, 3 * PASS, PASS)
    ]
    assert all(sorted(one) == list(range(NUM)) for one in passes)
    assert passes[0] != passes[1] != passes[2]
    for cut in (7, PASS):
        first = opened(make())
        came_out = rows(first, cut)
        state = rebuild(as_stored(first.state()), "/loader")
        first.close()
        second = opened(make())
        second.load_state(state, cut)
        assert came_out + rows(second, 3 * PASS - cut) == whole
        second.close()


def test_a_shuffle_buffer_would_lose_samples_and_is_refused() -> None:
    lossy = table().shuffle(seed=7, buffer_size=100).map(lambda row: row)
    for data in (
        lossy,
        StatefulDataLoader(lossy, batch_size=SIZE),
        datasets.concatenate_datasets([table(), lossy]),
    ):
        with pytest.raises(
            ValueError, match=r"shuffle\(\) of IterableDataset would lose what is in its buffer"
        ):
            as_source(data, units=1)
    as_source(stream(), units=1)


def test_a_transformed_stream_of_an_older_datasets_would_lose_rows_and_is_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(datasets, "__version__", "4.0.0")
    for data in (direct(), table().filter(bool)):
        with pytest.raises(
            ValueError, match=r"with datasets 4.0.0, map\(\), filter\(\) and batch\(\)"
        ):
            as_source(data, units=1)
    assert rows(opened(StatefulDataLoader(table(), batch_size=SIZE)), 1) == [[0, 1, 2, 3]]
