"""A dataset resumes its random numbers wherever it keeps their generator, under every loop driver
(I24).
"""

import random
import warnings

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset

from tests.rigs import noisy_loaders
from tests.rigs.scripts_in_process import Script
from unbroken.data.loader_graph import MAX_MEMBERS, LoaderGraph
from unbroken.data.order_state import OrderState
from unbroken.state.discovery import graph

pytestmark = pytest.mark.filterwarnings(noisy_loaders.SLOW_DISK)

GLOBAL = random.Random()
WORKERS = [0, pytest.param(2, marks=pytest.mark.long)]


def from_global():
    return GLOBAL.random()


class Noise:
    def __init__(self):
        self.rng = np.random.default_rng(1)

    def __call__(self):
        return self.rng.random()


class InModule(Noise, torch.nn.Module):
    def __init__(self):
        torch.nn.Module.__init__(self)
        Noise.__init__(self)


class InSlot:
    __slots__ = ("rng",)
    __init__ = Noise.__init__
    __call__ = Noise.__call__


class Augmented(Dataset):
    of_class = random.Random()

    def __init__(self, size):
        GLOBAL.seed(2)
        self.of_class.seed(3)
        enclosed = np.random.RandomState(4)
        self.size = size
        self.by_name = {"crop": random.Random(5)}
        self.noises = [
            from_global,
            InModule(),
            InSlot(),
            random.Random(6).random,
            lambda: 2 * enclosed.rand(),
        ]
        self.shards = [*[abs] * MAX_MEMBERS, Noise()]

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        noises = [*self.noises, self.shards[-1], self.of_class.random, self.by_name["crop"].random]
        return {"x": torch.full((3,), index / 10 + sum(noise() for noise in noises))}


class Loading(noisy_loaders.Loading):
    def dataset(self):
        return Augmented(self.samples)


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("workers", WORKERS)
@pytest.mark.parametrize("driver", ["follow", "accelerate", "hugging_face", "lightning"])
def test_a_trainer_or_an_own_loop_gets_the_plain_scripts_samples(directory, driver, workers):
    train = getattr(noisy_loaders, driver)
    assert noisy_loaders.after_failures(train, directory, Loading(workers), [5, 8]) == train(
        None, Loading(workers)
    )


@pytest.mark.parametrize("workers", WORKERS)
def test_an_attached_loop_may_share_a_generator_with_its_dataset(tmp_path, runtime, workers):
    text = f"""
        from {__name__} import Augmented, GLOBAL
        batches = iter(DataLoader(Augmented(30), 2, num_workers={workers}))
        for step in range(14):
            scale = GLOBAL.random()
            update(next(batches)["x"][:, :1].expand(2, 8) * scale)
    """
    script = Script(tmp_path, text)
    expected = script.plain()
    assert script.attached(fail_after=8) is None
    assert script.attached() == expected


def test_samples_and_the_global_generators_get_no_path():
    data = Noise()
    data.rows = [[{"tokens": [1, 2]} for _ in range(20)] for _ in range(20)]
    data.draws = [random.shuffle, random.random, np.random.rand, torch.default_generator]
    found = LoaderGraph([data])
    assert not found.other_generators()
    assert not [path for path in found.objects if "rows" in path]


def test_the_limit_of_the_walk_is_named(monkeypatch):
    monkeypatch.setattr(graph, "MAX_OBJECTS", 12)
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        OrderState(DataLoader(Augmented(4)))
    assert "are not searched for from" in str(said[0].message)
