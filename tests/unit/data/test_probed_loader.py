"""A script may iterate over the stateful loader that it gave to `Run`, without moving the run's
position.
"""

from itertools import islice

import pytest
import torch
from torchdata.stateful_dataloader import StatefulDataLoader

from unbroken.training.run_loop.data.loader import as_source

# In torchdata's own constructor.
pytestmark = pytest.mark.filterwarnings("ignore:'set_vital' is deprecated:UserWarning")


class Counter:
    """A loader of the script's own, which continues where its last iteration ended."""

    def __init__(self):
        self.position = 0

    def __iter__(self):
        while True:
            self.position += 1
            yield torch.tensor([self.position])

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def shuffled():
    torch.manual_seed(0)
    return StatefulDataLoader(torch.arange(32), batch_size=2, shuffle=True)


def start(make, saved=None, step=0):
    """Open the loader, and look at one batch before training."""
    loader = make()
    source = as_source(loader, units=1, rank=0, world_size=1)
    source.bind(units=1, block=range(1), rank=0, world_size=1)
    if saved is not None:
        source.load_state(saved, step)
    next(iter(loader))
    return source, loader


def read(units, num):
    return [unit.data.tolist() for unit in islice(units, num)]


@pytest.mark.parametrize(("make", "step"), [(shuffled, 0), (shuffled, 3), (Counter, 3)])
def test_a_look_at_one_batch_does_not_use_up_the_restored_position(make, step):
    source, _ = start(make)
    units = source.units()
    read(units, step)
    saved = source.state()
    resumed, _ = start(make, saved, step)
    assert read(resumed.units(), 20) == read(units, 20)


def test_an_evaluation_on_the_training_loader_does_not_move_the_saved_position():
    source, loader = start(shuffled)
    units = source.units()
    read(units, 3)
    assert len(list(loader)) == 16
    resumed, _ = start(shuffled, source.state(), 3)
    assert read(resumed.units(), 8) == read(units, 8)
