"""A LightningModule whose second optimizer accumulates while the first one steps."""

from contextlib import nullcontext

import lightning as L
import pytest
import torch
from torch.utils.data import DataLoader

import unbroken
from unbroken.integrations.lightning import UnbrokenCallback

pytestmark = pytest.mark.filterwarnings("ignore")


class Crash(Exception):
    pass


class TwoPaces(L.LightningModule):
    def __init__(self, crash_at):
        super().__init__()
        self.automatic_optimization = False
        self.fast, self.slow = torch.nn.Linear(4, 4), torch.nn.Linear(4, 1)
        self.crashes = lambda position: position == crash_at

    def training_step(self, batch, batch_idx):
        if self.crashes((self.current_epoch, batch_idx)):
            raise Crash
        self.manual_backward(self.slow(self.fast(batch)).square().mean())
        for optimizer in self.optimizers()[: 1 + (batch_idx % 3 == 2)]:
            optimizer.step()
            optimizer.zero_grad()

    def configure_optimizers(self):
        return [torch.optim.SGD(part.parameters(), lr=0.1) for part in (self.fast, self.slow)]


class EverySecond(TwoPaces):
    def training_step(self, batch, batch_idx):
        self.manual_backward(self.slow(self.fast(batch)).square().mean())
        for optimizer in self.optimizers() if batch_idx % 2 else ():
            optimizer.step()
            optimizer.zero_grad()


class ClearsRarely(TwoPaces):
    def training_step(self, batch, batch_idx):
        if self.crashes((self.current_epoch, batch_idx)):
            raise Crash
        if batch_idx == 0:
            self.optimizers().zero_grad()
        self.manual_backward(self.slow(self.fast(batch)).square().mean())
        self.optimizers().step()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def fit(directory, crash_at=None, kind=TwoPaces):
    torch.manual_seed(0)
    module = kind(crash_at)
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar"), False)
    callbacks = [UnbrokenCallback(directory, lose_at_most="1 steps")] if directory else []
    with pytest.raises(Crash) if crash_at else nullcontext():
        L.Trainer(accelerator="cpu", max_epochs=2, callbacks=callbacks, **quiet).fit(
            module, DataLoader(torch.randn(20, 4), 4)
        )
    return [parameter.tolist() for parameter in module.parameters()]


@pytest.mark.parametrize("crash_at", [(0, 2), (1, 0)], ids=["in an epoch", "between epochs"])
def test_gradients_that_wait_for_their_optimizer_survive_a_restart(directory, crash_at):
    fit(directory, crash_at)
    assert fit(directory) == fit(None)


@pytest.mark.filterwarnings("error::unbroken.SaveWarning")
def test_a_training_whose_last_batch_makes_no_update_has_finished(directory):
    expected = fit(None, kind=EverySecond)
    assert fit(directory, kind=EverySecond) == expected
    assert unbroken.open(directory).certify().certified
    assert fit(directory, kind=EverySecond) == expected


def test_gradients_that_outlast_an_update_survive_restarts(directory):
    for crash_at in ((0, 4), (1, 0), (1, 1)):
        fit(directory, crash_at, ClearsRarely)
    assert fit(directory, kind=ClearsRarely) == fit(None, kind=ClearsRarely)
