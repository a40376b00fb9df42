"""The stored form of a stream's epoch counters.

`python -m tests.golden.test_epoch_counters` wrote epoch_counters.json.
"""

import json
import multiprocessing
from pathlib import Path

import torch
from torch.utils.data import DataLoader, IterableDataset

from unbroken.data.positioned import PositionedLoader
from unbroken.state.rng import RngState

GOLDEN = Path(__file__).with_name("epoch_counters.json")
STREAMS = RngState(0, torch.device("cpu"))


class Stream(IterableDataset):
    def __init__(self, epoch):
        self.next_epoch = multiprocessing.Value("i", epoch)

    def __iter__(self):
        self.next_epoch.value += 1
        yield self.next_epoch.value


def test_stored_counters_enter_their_epoch_and_begin_the_next():
    golden = json.loads(GOLDEN.read_text())
    loader = DataLoader(Stream(0))
    position = PositionedLoader(loader, 0)
    position.begin(0, STREAMS)
    saved = position.state() | {"epochs": golden["epochs"]}
    saved["at_pass"] = saved["at_pass"] | golden["at_pass"]
    position.enter(4, STREAMS, saved)
    assert [batch.item() for batch in loader] == [5]

    loader = DataLoader(Stream(0))
    PositionedLoader(loader, 0).begin(5, STREAMS, saved)
    assert [batch.item() for batch in loader] == [6]


if __name__ == "__main__":
    loader = DataLoader(Stream(4))
    position = PositionedLoader(loader, 0)
    position.begin(4, STREAMS)
    list(loader)
    state = position.state()
    stored = {"epochs": state["epochs"], "at_pass": {"epochs": state["at_pass"]["epochs"]}}
    GOLDEN.write_text(json.dumps(stored) + "\n")
