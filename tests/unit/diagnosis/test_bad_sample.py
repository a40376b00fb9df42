"""The report of a loader's error names the sample, also if a worker has read it."""

import inspect

import numpy as np
import pytest
from torch.utils.data import DataLoader, IterableDataset, Subset
from torch.utils.data._utils.fetch import _MapDatasetFetcher

import unbroken
from tests.rigs.tiny_run import open_run
from unbroken.data.source import WorkerStart
from unbroken.diagnosis import batch


class Samples:
    def __getitem__(self, position):
        return {1: 0, 2: "no number"}[position]


class Batched:
    def __getitems__(self, positions):
        raise KeyError(417)


class Stream(IterableDataset):
    def __iter__(self):
        yield 0
        raise KeyError(417)


def report(loader):
    batches = iter(loader)
    with pytest.raises((KeyError, TypeError)) as raised:
        list(batches)
    list(batches)  # ends the workers
    return batch.describe_batch(raised.tb), raised.value


@pytest.fixture(autouse=True)
def current(monkeypatch):
    monkeypatch.setattr(batch, "current", batch.Batch(epoch=1, index=7))


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.long)])
@pytest.mark.parametrize(
    ("dataset", "indices", "named"),
    [
        (Samples(), [1, 417], ", sample 417"),
        (Samples(), list(np.array([1, 417])), ", sample 417"),
        (Subset(Samples(), [417, 1]), [1, 0], ", sample 417"),
        (Batched(), [1, 417], ", one of samples 1, 417"),
        (Samples(), [1, 2], ", one of samples 1, 2"),
        (Stream(), None, ""),
    ],
    ids=["plain", "numpy", "subset", "batched", "collator", "stream"],
)
def test_the_sample_is_named(dataset, indices, named, workers):
    order = {"batch_size": 2} if indices is None else {"batch_sampler": [indices]}
    text, _ = report(DataLoader(dataset, num_workers=workers, **order))
    assert text == f"batch 7 of epoch 1{named}"


@pytest.mark.long
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_the_script_gets_pytorchs_own_error(method, monkeypatch):
    # An earlier test's run may have left its observer of fetches, which adds a frame.
    monkeypatch.setattr(_MapDatasetFetcher, "fetch", inspect.unwrap(_MapDatasetFetcher.fetch))
    workers = {"multiprocessing_context": method, "worker_init_fn": WorkerStart(None)}
    text, error = report(DataLoader(Samples(), batch_sampler=[[417]], num_workers=1, **workers))
    assert text.endswith("sample 417")
    assert type(error) is KeyError and not vars(error)
    assert str(error).startswith("Caught KeyError in DataLoader worker process 0.\nOriginal ")
    assert "unbroken/" not in str(error) and str(error).endswith("KeyError: 417\n")


class Rows:
    def __len__(self):
        return 8

    def __getitem__(self, row):
        return 1 // (row - 5)


@pytest.mark.usefixtures("runtime")
@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.long)])
def test_a_run_names_the_sample(directory, workers):
    data = unbroken.Batches(Rows(), global_batch=8, num_workers=workers)
    with pytest.raises(ZeroDivisionError) as raised, open_run(directory, data=data) as run:
        list(next(iter(run)))
    assert batch.describe_batch(raised.tb).endswith("sample 5")
