"""MosaicML Streaming's data sets, with the real library: by index, and as a stream."""

from __future__ import annotations

import importlib.util
import sys
from itertools import chain, islice
from typing import Any

import pytest

from tests.rigs.loader_lives import as_stored
from unbroken.state.rebuild import rebuild
from unbroken.training.run_loop.data.loader import Batches, Source, as_source

spec = importlib.util.find_spec("streaming")
assert spec is not None, "mosaicml-streaming is not installed: `make setup` does it"
# What it imports by itself needs torchvision.
sys.modules["streaming"] = importlib.util.module_from_spec(spec)
from streaming.base import LocalDataset, MDSWriter, StreamingDataLoader, StreamingDataset  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore:unclosed file:ResourceWarning")  # its index
NUM, SIZE = 96, 4
PASS = NUM // SIZE


@pytest.fixture(scope="module")
def shards(tmp_path_factory: pytest.TempPathFactory) -> str:
    folder = str(tmp_path_factory.mktemp("mds") / "shards")
    with MDSWriter(out=folder, columns={"i": "int"}, size_limit=200) as writer:
        for i in range(NUM):
            writer.write({"i": i})
    return folder


def opened(data: Any, units: int = 1, rank: int = 0, world_size: int = 1) -> Source:
    source = as_source(data, units=units, rank=rank, world_size=world_size)
    share = units // world_size
    source.bind(
        units=units, block=range(rank * share, (rank + 1) * share), rank=rank, world_size=world_size
    )
    return source


def rows(source: Source, num_units: int) -> list[list[int]]:
    return [unit.data["i"].tolist() for unit in islice(source.units(), num_units)]


def has_all(units: list[list[int]]) -> bool:
    return sorted(chain.from_iterable(units)) == list(range(NUM))


@pytest.mark.long
def test_by_index_each_sample_comes_once_at_any_number_of_ranks(shards: str) -> None:
    def batches() -> Batches:
        return Batches(LocalDataset(shards), global_batch=2 * SIZE, seed=7)

    whole = rows(opened(batches(), units=2), PASS)
    assert has_all(whole)
    halves = [
        rows(opened(batches(), units=2, rank=rank, world_size=2), PASS // 2) for rank in range(2)
    ]
    assert [unit for step in zip(*halves, strict=True) for unit in step] == whole


def stream(shards: str) -> Any:
    return StreamingDataLoader(
        StreamingDataset(local=shards, batch_size=SIZE, shuffle=True), batch_size=SIZE
    )


@pytest.mark.long
def test_a_stream_goes_on_where_it_was(shards: str) -> None:
    source = opened(stream(shards))
    whole = rows(source, 2 * PASS)
    source.close()
    assert has_all(whole[:PASS]) and has_all(whole[PASS:])
    for cut in (7, PASS):
        first = opened(stream(shards))
        came_out = rows(first, cut)
        state = rebuild(as_stored(first.state()), "/loader")
        first.close()
        second = opened(stream(shards))
        second.load_state(state, cut)
        assert came_out + rows(second, 2 * PASS - cut) == whole
        second.close()


def test_closing_a_stream_leaves_the_place_that_its_ranks_share(shards: str) -> None:
    loader = stream(shards)
    source = opened(loader)
    source.load_state(
        {"loader": loader.state_dict(), "epoch": 0, "batches_in_epoch": 0, "samples": 0}, 0
    )
    source.close()
    assert loader.state_dict()["sample_in_epoch"] == 0
