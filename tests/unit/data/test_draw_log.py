"""A stream that shares a generator with the model uses each sample once through a restart."""

import random

import numpy as np
import pytest
import torch
from torch.utils.data import IterableDataset

from tests.rigs import noisy_loaders
from tests.rigs.scripts_in_process import Script
from unbroken.data import draw_log
from unbroken.data.draw_log import DrawLog

DRAWS = [
    random.random,
    lambda: random.gauss(0, 1),
    np.random.rand,
    np.random.randn,
    lambda: torch.rand(()).item(),
    lambda: torch.randn(()).item(),
]


def seed_all(seed):
    torch.manual_seed(seed), np.random.seed(seed), random.seed(seed)


def read(log, turns, dice=None):
    """Return a stream's draws. With `dice`, a model draws between its turns."""
    drawn = []
    for turn in turns:
        for _ in range(dice.randint(0, 3) if dice else 0):
            dice.choice([*DRAWS, lambda: torch.rand(30_000), lambda: seed_all(7)])()
        own = random.Random(turn)
        log.begin(turn)
        drawn += [draw() for draw in own.choices(DRAWS, k=own.randint(0, 3))]
        log.end()
    return drawn


@pytest.mark.parametrize("seed", range(5))
def test_each_turn_draws_again_what_it_has_drawn_through_two_restarts(seed):
    seed_all(seed)
    first, dice = DrawLog(), random.Random(seed)
    drawn = read(first, range(200), dice)
    seed_all(seed + 1)
    second = DrawLog(first.state())
    assert read(second, range(200)) == drawn
    seed_all(seed + 2)
    drawn += read(second, range(200, 300), dice)
    assert read(DrawLog(second.state()), range(300)) == drawn


def turns_of(log, number, model):
    for turn in range(number):
        model()
        log.begin(turn)
        torch.rand(2)
        log.end()
    return log.state()


def test_a_regular_gap_takes_no_room():
    assert len(turns_of(DrawLog(), 2000, lambda: torch.rand(100))["torch"]) < 3000


def test_a_log_that_keeps_growing_is_dropped(monkeypatch):
    monkeypatch.setattr(draw_log, "MAX_BYTES", 10_000)
    assert turns_of(DrawLog(), 10, lambda: torch.rand(30_000))["torch"] is None


def shuffled(items, size=20):
    buffer = []
    for item in items:
        buffer.append(item)
        if len(buffer) == size:
            yield buffer.pop(int(torch.randint(size, ())))
    yield from buffer


class Shuffled(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return shuffled(self.rows, 6)


SOURCES = {
    "in a generator": "shuffled(rows.view(-1, 2, 8))",
    "in a data set": "DataLoader(Shuffled(rows), 2)",
    "around a loader": "shuffled(DataLoader(rows, 2, shuffle=True), 8)",
}


@pytest.mark.parametrize("source", SOURCES)
def test_an_attached_loop_with_a_shuffle_buffer(tmp_path, runtime, source):
    text = f"""
        from {__name__} import Shuffled, shuffled
        rows = torch.randn(120, 8)
        for batch in {SOURCES[source]}:
            loss = update(torch.nn.functional.dropout(batch, 0.1))
    """
    script = Script(tmp_path, text)
    expected = script.plain()
    assert script.attached(fail_after=20) is None
    assert script.attached(fail_after=14) is None
    assert script.attached() == expected
    assert not script.findings()


class Loading(noisy_loaders.Loading):
    def dataset(self):
        return Shuffled([{"x": torch.full((3,), index / 10)} for index in range(self.samples)])


@pytest.mark.matrix(quick=2)
@pytest.mark.parametrize("driver", ["follow", "lightning", "accelerate", "hugging_face"])
def test_a_trainer_or_an_own_loop_with_a_shuffle_buffer(directory, driver):
    train = getattr(noisy_loaders, driver)
    expected = train(None, Loading(stream=True))
    assert noisy_loaders.after_failures(train, directory, Loading(stream=True), [5, 8]) == expected
