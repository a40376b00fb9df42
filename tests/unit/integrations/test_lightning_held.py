"""What a callback creates or reads during training comes back, or the resume stops (I38)."""

import copy
import itertools
import threading
import warnings

import lightning as L
import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

import unbroken
from unbroken.integrations.lightning import UnbrokenCallback
from unbroken.training.own_loops.held import held_state

pytestmark = pytest.mark.filterwarnings("ignore")


class Crash(Exception):
    pass


class Module(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        return self.net(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)


class Counting(L.Callback):
    def __init__(self, crash_at):
        self.crash_at, self.total = crash_at, 0.0

    def on_train_batch_start(self, trainer, module, *_):
        if trainer.global_step == self.crash_at:
            raise Crash
        self.total += float(self.count(trainer.global_step, module))


class LateAverage(Counting):
    average = None

    def count(self, step, module):
        if step == 2:
            self.average = copy.deepcopy(module.net)
        return step >= 2 and self.average.bias.data.lerp_(module.net.bias.data, 0.5)


class DictWithAThread(Counting):
    def __init__(self, crash_at):
        super().__init__(crash_at)
        self.notes = {"calls": 0, "saver": None, "has_saver": False}

    def count(self, step, module):
        if not self.notes["has_saver"]:
            self.notes["saver"], self.notes["has_saver"] = threading.Thread(), True
        self.notes["calls"] += bool(self.notes["saver"].name)
        return self.notes["calls"]


class Patience:
    def __init__(self):
        self.is_better, self.waited = np.less, 0


class LatePatience(Counting):
    patience = None

    def count(self, step, module):
        self.patience = self.patience or Patience()
        self.patience.waited += int(self.patience.is_better(0, 1))
        return self.patience.waited


class Cycles(Counting):
    def __init__(self, crash_at):
        super().__init__(crash_at)
        self.batches = itertools.cycle(DataLoader(range(30)))

    def count(self, step, module):
        return next(self.batches)


class Renews(Counting):
    batches = iter(())

    def count(self, step, module):
        if (batch := next(self.batches, None)) is None:
            self.batches = iter(DataLoader(range(30)))
            return next(self.batches)
        return batch


class PlotsSamples(Cycles):
    def count(self, step, module):
        return step % 3 == 0 and len(next(self.batches))


@pytest.fixture(autouse=True)
def attached(monkeypatch):
    monkeypatch.setattr(held_state, "nearest_training", object)
    monkeypatch.setenv("UNBROKEN_LOSE_AT_MOST", "2 steps")


def fit(kind, directory=None, crash_at=None):
    torch.manual_seed(0)
    callback, module = kind(crash_at), Module()
    L.Trainer(
        accelerator="cpu",
        max_steps=12,
        callbacks=[callback, *([UnbrokenCallback(directory)] if directory else [])],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(module, DataLoader(torch.arange(20.0).view(5, 4) / 20))
    return callback.total, module.net.weight.tolist()


@pytest.mark.parametrize("kind", [LateAverage, DictWithAThread, LatePatience, PlotsSamples])
def test_a_resume_has_the_plain_result(directory, kind):
    with warnings.catch_warnings(), pytest.raises(Crash):
        warnings.simplefilter("error", unbroken.SaveWarning)
        fit(kind, directory, crash_at=7)
    assert fit(kind, directory) == fit(kind)


@pytest.mark.parametrize("kind", [Cycles, Renews])
def test_a_resume_stops_without_the_position_of_a_second_loader(directory, kind, caplog):
    with pytest.raises(Crash):
        fit(kind, directory, crash_at=7)
    assert f"{kind.__name__}.batches has changed and cannot be saved" in caplog.text
    with pytest.raises(unbroken.Refused, match=rf"{kind.__name__}\.batches could not be restored"):
        fit(kind, directory)


def test_a_finished_run_needs_no_such_position(directory):
    assert fit(Cycles, directory) == fit(Cycles) == fit(Cycles, directory)
