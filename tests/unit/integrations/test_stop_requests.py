"""Under a trainer, a request to stop is judged by its hook, and a signal's is not restored."""

import signal
import time

import lightning as L
import pytest
import torch
from torch.utils.data import DataLoader

from unbroken.integrations import lightning
from unbroken.integrations.stop_flags import _StopFlag

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.fixture(autouse=True)
def own_handler():
    yield
    signal.signal(signal.SIGWINCH, signal.SIG_DFL)


def stop(control):
    control.should_stop = True


def stop_if_late(control):
    if time.time():
        stop(control)


def on_signal(control):
    signal.signal(signal.SIGWINCH, lambda *_: stop(control))
    signal.raise_signal(signal.SIGWINCH)


@pytest.mark.parametrize(
    ("ask", "is_pause"), [(stop, False), (stop_if_late, True), (on_signal, True)]
)
def test_helpers_between_the_hook_and_the_flag_do_not_change_the_verdict(ask, is_pause):
    pauses = []

    class Control:
        should_stop = _StopFlag("should_stop", lambda _, by: pauses.append(by))

        def __setattr__(self, name, value):
            super().__setattr__(name, value)

    class Callback:
        def on_evaluate(self, control):
            ask(control)

    trainer = {"__name__": "transformers.trainer", "callback": Callback(), "control": Control()}
    exec("callback.on_evaluate(control)", trainer)
    assert bool(pauses) == is_pause


def fit(run, signalled_in=None, stop_file=None):
    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            torch.manual_seed(0)
            self.layer = torch.nn.Linear(4, 1)
            self.is_preempted = self.has_seen_file = False
            signal.signal(signal.SIGWINCH, self.handle)

        def handle(self, *_):
            self.is_preempted = True

        def training_step(self, batch):
            if self.global_step == signalled_in:
                signal.raise_signal(signal.SIGWINCH)
            if self.global_step == 2 and stop_file is not None:
                self.has_seen_file = stop_file.exists()
            self.trainer.should_stop = self.is_preempted or self.has_seen_file
            return self.layer(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    trainer = L.Trainer(
        accelerator="cpu",
        max_epochs=2,
        callbacks=[lightning.UnbrokenCallback(run)] if run else [],
        barebones=True,
    )
    module = Module()
    trainer.fit(module, DataLoader(torch.arange(32.0).view(8, 4), 2))
    return trainer.global_step, module.layer.weight.tolist()


def test_a_modules_cached_answer_about_a_stop_file_is_not_restored(directory, tmp_path):
    expected = fit(None)
    assert fit(directory, stop_file=tmp_path)[0] == 3
    assert fit(directory) == expected


def test_a_modules_signal_flag_is_not_restored(directory):
    expected = fit(None)
    assert fit(directory, signalled_in=2)[0] == 3
    assert fit(directory) == expected
