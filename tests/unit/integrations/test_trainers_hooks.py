"""What hooks do to a trainer and its model is the same after a restart, or the restart stops."""

import ctypes

import lightning as L
import pytest
import torch
import torchmetrics
import transformers
from torch import nn
from torch.utils.data import DataLoader

import unbroken
from tests.scripts.unmodified.loops.common import plain
from unbroken.integrations import huggingface, lightning
from unbroken.training.own_loops.held import held_state

pytestmark = pytest.mark.filterwarnings("ignore")

ROWS = torch.arange(32.0).reshape(8, 4).sin()
BATCHES_LEFT = ctypes.pointer(ctypes.c_int())
"""In C, so that no snapshot has it."""


@pytest.fixture(autouse=True)
def saves_what_an_attached_job_would(monkeypatch):
    monkeypatch.setattr(held_state, "nearest_training", object)


class Crash(Exception):
    pass


class Net(nn.Module):
    """Fails in its training batch number `crash_in`."""

    def __init__(self, crash_in):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.2), nn.Linear(8, 1))
        BATCHES_LEFT[0] = crash_in or -1

    def forward(self, x, labels=None):
        BATCHES_LEFT[0] -= self.training
        if not BATCHES_LEFT[0]:
            raise Crash
        return {"loss": (self.layers(x) - x.sum(1, keepdim=True)).square().mean()}


class Module(L.LightningModule):
    def __init__(self, crash_in):
        super().__init__()
        self.net = Net(crash_in)

    def training_step(self, x):
        return self.net(x)["loss"]

    def validation_step(self, x):
        self.log("val", self.net(x)["loss"])

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
        return [optimizer], [torch.optim.lr_scheduler.LinearLR(optimizer)]

    def result(self):
        return self.trainer.current_epoch


def lightning_trainer(run, callbacks=(), **options):
    quiet = ("logger", "enable_progress_bar", "enable_model_summary", "enable_checkpointing")
    ours = [lightning.UnbrokenCallback(run, lose_at_most="1 step")] if run else []
    defaults = {"max_epochs": 3, "accelerator": "cpu"} | dict.fromkeys(quiet, False)
    return L.Trainer(callbacks=[*callbacks, *ours], **defaults | options)


def loaders():
    return DataLoader(ROWS, 2, shuffle=True), DataLoader(ROWS, 4)


def fit(kind, run=None, crash_in=None, **options):
    module = kind(crash_in)
    lightning_trainer(run, **options).fit(module, *loaders())
    return plain([module.state_dict(), module.result()])


class HalvesAtTheEnd(Module):
    def on_train_end(self):
        self.net.layers[0].weight.data *= 0.5


class KeepsItsLosses(Module):
    def on_train_start(self):
        self.losses = []
        self.net.layers[0].weight.data *= 0.5

    def on_train_batch_end(self, outputs, *_):
        self.losses.append(outputs["loss"].item())

    def result(self):
        return self.losses


class KeepsItsBest(Module):
    def __init__(self, crash_in):
        super().__init__(crash_in)
        self.best = torchmetrics.MinMetric()

    def validation_step(self, x):
        self.best(self.net(x)["loss"])

    def result(self):
        return self.best.compute()


class Doubles(L.Callback):
    def on_train_end(self, trainer, module):
        module.net.layers[2].weight.data *= 2


@pytest.mark.parametrize("options", [{}, {"max_steps": 6}], ids=["epochs", "inside an epoch"])
@pytest.mark.parametrize("kind", [HalvesAtTheEnd, KeepsItsLosses, KeepsItsBest])
def test_a_finished_fit_ends_as_it_did_the_first_time(tmp_path, kind, options):
    expected = fit(kind, callbacks=[Doubles()], **options)
    for _ in range(3):
        assert fit(kind, tmp_path, callbacks=[Doubles()], **options) == expected


@pytest.mark.parametrize("kind", [HalvesAtTheEnd, KeepsItsLosses, KeepsItsBest])
def test_more_epochs_after_the_end_give_the_longer_training(tmp_path, kind):
    fit(kind, tmp_path, max_epochs=2)
    assert fit(kind, tmp_path) == fit(kind)


class Clips(Module):
    def on_train_epoch_start(self):
        if self.current_epoch == 1:
            self.trainer.gradient_clip_val = 0.1
            self.trainer.check_val_every_n_epoch = 1
            self.trainer.fit_loop.max_epochs = 4


def test_lightnings_settings_that_a_hook_has_changed_are_restored(tmp_path):
    with pytest.raises(Crash):
        fit(Clips, tmp_path, crash_in=11, check_val_every_n_epoch=100)
    assert fit(Clips, tmp_path, check_val_every_n_epoch=100) == fit(
        Clips, check_val_every_n_epoch=100
    )


def halved(rows):
    return torch.stack(rows) / 2


class Collates(Module):
    def on_train_epoch_start(self):
        if self.current_epoch == 1:
            self.trainer.train_dataloader.collate_fn = halved


class CollatesByEpoch(Module):
    def on_train_epoch_start(self):
        epoch = self.current_epoch
        self.trainer.train_dataloader.collate_fn = lambda rows: torch.stack(rows) / (1 + epoch)


class CollatesWithAClosure(CollatesByEpoch):
    def on_train_epoch_start(self):
        if self.current_epoch == 1:
            super().on_train_epoch_start()


class ValidatesMore(Module):
    """Each validation draws a seed for its loader."""

    def on_train_epoch_start(self):
        if self.current_epoch == 1:
            self.trainer.val_check_batch = 1


class Scaled(torch.optim.lr_scheduler.LRScheduler):
    factor = 1.0

    def get_lr(self):
        return [self.factor * rate for rate in self.base_lrs]

    def state_dict(self):
        return {"last_epoch": self.last_epoch}


class LowersItsSchedule(Module):
    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
        scheduler = Scaled(optimizer)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    def on_train_epoch_end(self):
        self.lr_schedulers().factor /= 2


@pytest.mark.parametrize(
    "kind", [Collates, CollatesByEpoch, CollatesWithAClosure, ValidatesMore, LowersItsSchedule]
)
def test_what_a_hook_has_changed_about_loaders_and_schedulers_is_restored(tmp_path, kind):
    with pytest.raises(Crash):
        fit(kind, tmp_path, crash_in=10)
    assert fit(kind, tmp_path) == fit(kind)


def test_a_resume_stops_without_a_collate_function_that_it_cannot_make(tmp_path):
    class Once(Module):
        def on_train_epoch_start(self):
            if self.current_epoch == 1:
                self.trainer.train_dataloader.collate_fn = staticmethod(halved)  # a native object

    with pytest.raises(Crash):
        fit(Once, tmp_path, crash_in=11)
    with pytest.raises(unbroken.Refused, match="collate_fn"):
        fit(Once, tmp_path)


class SwitchesOptimizer(Module):
    def on_train_epoch_start(self):
        if self.current_epoch == 1:
            self.trainer.optimizers = [torch.optim.SGD(self.parameters(), lr=0.01)]


class SwitchesScheduler(Module):
    def on_train_epoch_start(self):
        if self.current_epoch == 1:
            (config,) = self.trainer.lr_scheduler_configs
            config.scheduler = torch.optim.lr_scheduler.StepLR(self.trainer.optimizers[0], 1)


@pytest.mark.parametrize("kind", [SwitchesOptimizer, SwitchesScheduler])
def test_a_resume_stops_without_what_a_hook_has_put_in_place(tmp_path, kind):
    with pytest.raises(Crash):
        fit(kind, tmp_path / "failed", crash_in=11)
    with pytest.raises(unbroken.Refused, match="that training has put in place"):
        fit(kind, tmp_path / "failed")
    # A finished training needs neither.
    assert fit(kind, tmp_path / "done") == fit(kind, tmp_path / "done") == fit(kind)


def fit_twice(folder=None, crash_in=None):
    module = Module(crash_in)
    trainer = lightning_trainer(None, max_epochs=1)
    trainer.fit(module, *loaders())
    trainer.fit_loop.max_epochs += 2
    if folder:
        trainer.callbacks.append(lightning.UnbrokenCallback(folder, lose_at_most="1 step"))
    trainer.fit(module, *loaders())
    return plain(module.state_dict())


def test_a_second_fit_resumes_from_its_first_snapshot(tmp_path):
    with pytest.raises(Crash):
        fit_twice(tmp_path, crash_in=5)
    assert fit_twice(tmp_path) == fit_twice()


def train(hook, folder, *, is_protected=True, crash_in=None):
    """Train with the Hugging Face Trainer, and call `hook(trainer)` after the first epoch."""

    class Hook(transformers.TrainerCallback):
        def on_epoch_end(self, args, state, control, **_):
            if state.epoch == 1:
                hook(trainer)

    arguments = transformers.TrainingArguments(
        folder / "out",
        num_train_epochs=3,
        per_device_train_batch_size=2,
        eval_strategy="steps",
        eval_steps=2,
        logging_steps=3,
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
        report_to="none",
    )
    rows = [{"x": x, "labels": 0} for x in ROWS]
    ours = [huggingface.UnbrokenCallback(folder / "run", lose_at_most="1 step")] * is_protected
    trainer = transformers.Trainer(
        Net(crash_in), arguments, train_dataset=rows, eval_dataset=rows, callbacks=[Hook(), *ours]
    )
    trainer.train()
    log = [(entry["step"], *entry) for entry in trainer.state.log_history]
    return plain([trainer.model.state_dict(), log])


def test_the_trainers_intervals_and_the_order_of_its_log_are_restored(tmp_path):
    def evaluate_less(trainer):
        trainer.state.eval_steps = 4

    with pytest.raises(Crash):
        train(evaluate_less, tmp_path, crash_in=7)
    assert train(evaluate_less, tmp_path) == train(evaluate_less, tmp_path, is_protected=False)


def test_a_resume_stops_without_the_trainers_new_optimizer(tmp_path):
    def renew(trainer):
        trainer.optimizer = trainer.lr_scheduler = None
        trainer.create_optimizer_and_scheduler(8)

    with pytest.raises(Crash):
        train(renew, tmp_path, crash_in=7)
    with pytest.raises(unbroken.Refused, match="that training has put in place"):
        train(renew, tmp_path)
