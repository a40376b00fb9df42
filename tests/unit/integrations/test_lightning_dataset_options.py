"""An option that a hook changes in Lightning's dataset is restored."""

import argparse
import multiprocessing
from pathlib import Path

import lightning as L
import pandas
import pytest
import torch
from torch.utils.data import DataLoader, Dataset

from unbroken.integrations.lightning import UnbrokenCallback

pytestmark = pytest.mark.filterwarnings("ignore")


class Crash(Exception):
    pass


class Rows(Dataset):
    def __init__(self):
        self.time_mask_prob = 1.0
        self.args = argparse.Namespace(scale=1.0)
        self.stage = multiprocessing.Value("i", 1)
        self.frame = pandas.DataFrame({"weight": [1.0, 1.0]})
        self.files = [Path("1"), Path("2")]

    def __len__(self):
        return 2

    def __getitem__(self, index):
        weight = self.frame.weight[index] * int(self.files[0].name)
        return torch.tensor(weight * self.time_mask_prob * self.args.scale * self.stage.value)


class Module(L.LightningModule):
    def __init__(self, change, crash_in):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(1))
        self.rows = Rows()
        self.args = self.rows.args
        self.change, self.crash_in = change, crash_in

    def on_train_epoch_end(self):
        if self.current_epoch == 0:
            self.change(self.rows)

    def training_step(self, batch):
        if self.global_step == self.crash_in:
            raise Crash
        return (self.weight * batch).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def train(change, run=None, crash_in=None):
    module = Module(change, crash_in)
    quiet = ("logger", "enable_progress_bar", "enable_model_summary", "enable_checkpointing")
    L.Trainer(
        max_epochs=3,
        accelerator="cpu",
        callbacks=[UnbrokenCallback(run, lose_at_most="1 step")] if run else [],
        **dict.fromkeys(quiet, False),
    ).fit(module, DataLoader(module.rows))
    return module.weight.item()


CHANGES = {
    "a float that is named like a time": lambda rows: setattr(rows, "time_mask_prob", 0.5),
    "a namespace": lambda rows: setattr(rows.args, "scale", 0.5),
    "a shared number": lambda rows: setattr(rows.stage, "value", 2),
    "a table": lambda rows: rows.frame.replace(1.0, 0.5, inplace=True),
    "the order of objects": lambda rows: rows.files.reverse(),
}


@pytest.mark.parametrize("name", CHANGES)
def test_it_is_restored(tmp_path, name):
    with pytest.raises(Crash):
        train(CHANGES[name], tmp_path, crash_in=5)
    assert train(CHANGES[name], tmp_path) == train(CHANGES[name])
