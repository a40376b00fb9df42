"""A LightningModule that builds a new data set during training, and has its loader reloaded."""

from contextlib import nullcontext

import lightning as L
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, TensorDataset

import unbroken
from unbroken.integrations.lightning import UnbrokenCallback

pytestmark = pytest.mark.filterwarnings("ignore")

STEPS_PER_EPOCH = 3


class Crash(Exception):
    pass


class Records(Dataset):
    def __init__(self, rows):
        self.records = [{"row": row} for row in rows]

    def __len__(self):
        return len(self.records)

    def __getitem__(self, index):
        return (self.records[index]["row"],)


class Baseline(torch.nn.Module):
    """Has a running mean that begins as None."""

    def __init__(self):
        super().__init__()
        self.mean = None

    def forward(self, value):
        self.mean = value if self.mean is None else 0.8 * self.mean + 0.2 * value
        return self.mean


class Regenerating(L.LightningModule):
    def __init__(self, crash_at, *, wrap=Records, every=1, rows=STEPS_PER_EPOCH, baseline=None):
        super().__init__()
        self.net = torch.nn.Linear(4, 1)
        self.baseline = baseline or torch.nn.Identity()
        self.crash_at, self.wrap, self.every, self.rows = crash_at, wrap, every, rows
        self.first = self.problems = TensorDataset(torch.rand(rows, 4))

    def train_dataloader(self):
        return DataLoader(self.problems, self.rows // STEPS_PER_EPOCH, shuffle=True)

    def training_step(self, batch):
        if self.global_step == self.crash_at:
            raise Crash
        rows = batch[0] + self.first.tensors[0].mean()
        return (self.net(rows) - self.baseline(rows.mean())).square().mean()

    def on_train_epoch_end(self):
        if (self.current_epoch + 1) % self.every == 0:
            self.problems = self.wrap(torch.rand(self.rows, 4) + self.net.bias.detach())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def fit(directory, crashes, make_module, reload_every=1):
    """Return the weights after 5 epochs, with a restart at each of the steps in `crashes`."""
    for crash_at in (*crashes, None):
        torch.manual_seed(0)
        module = make_module(crash_at)
        trainer = L.Trainer(
            accelerator="cpu",
            max_epochs=5,
            reload_dataloaders_every_n_epochs=reload_every,
            callbacks=[UnbrokenCallback(directory, lose_at_most="1 steps")] if directory else [],
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
        )
        with pytest.raises(Crash) if crash_at else nullcontext():
            trainer.fit(module)
    return module.net.weight.tolist()


def reasons(directory):
    return [why for one in unbroken.open(directory).certify().resumes for why in one.reasons]


@pytest.mark.parametrize("every", [1, 2])
@pytest.mark.parametrize("wrap", [Records, TensorDataset])
def test_a_resume_reads_the_data_set_that_training_has_built(directory, wrap, every):
    def make(crash_at):
        return Regenerating(crash_at, wrap=wrap, every=every)

    assert fit(directory, [5, 7, 9, 11], make, every) == fit(None, [], make, every)
    assert reasons(directory) == []


def test_a_loader_with_an_older_data_set_than_the_modules_is_not_verified(directory):
    fit(directory, [11], Regenerating, reload_every=2)
    assert "model.problems" in str(reasons(directory))


def test_a_data_set_with_thousands_of_records_is_saved(directory):
    def make(crash_at):
        return Regenerating(crash_at, rows=3000)

    assert fit(directory, [7], make) == fit(None, [], make)
    assert reasons(directory) == []


def test_a_layers_running_mean_may_begin_as_none(directory):
    def make(crash_at):
        return Regenerating(crash_at, every=100, baseline=Baseline())

    assert fit(directory, [2], make) == fit(None, [], make)
    assert reasons(directory) == []
