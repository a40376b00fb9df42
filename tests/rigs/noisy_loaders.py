"""One small training under each loop driver, whose data, dropout and evaluation all draw random
numbers.

Each driver takes the run's folder, or None for the plain script, and returns what must not depend
on unbroken or on failures.
"""

from __future__ import annotations

import copy
import importlib
import os
import random
import warnings
from contextlib import suppress
from dataclasses import dataclass

os.environ |= {"HF_HUB_OFFLINE": "1", "TRANSFORMERS_VERBOSITY": "error"}

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset

import unbroken

EPOCHS, BATCH, NUM = 3, 2, 10
EVERY_STEP = {"lose_at_most": "1 steps"}
SLOW_DISK = "ignore:no snapshot at step"
"""A warning filter. A skipped snapshot only makes a restart repeat more steps."""


class Failure(Exception):
    """Ends a start of the script."""


def sample(index):
    return {"x": torch.full((3,), index / 10) + torch.rand(3) + random.random() + np.random.rand()}


class Rows(Dataset):
    def __init__(self, num):
        self.num, self.epoch = num, 0

    def __len__(self):
        return self.num

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __getitem__(self, index):
        return sample(index + self.epoch)


class Stream(IterableDataset):
    def __init__(self, num):
        self.num = num

    def __iter__(self):
        return map(sample, range(self.num))


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(3, 8), nn.Dropout(0.3), nn.Linear(8, 1))

    def forward(self, x, return_loss=True):
        return {"loss": (self.body(x) - x[:, :1].sin()).square().mean()}


@dataclass(frozen=True)
class Loading:
    workers: int = 0
    persistent: bool = False
    stream: bool = False
    samples: int = NUM

    def dataset(self):
        return Stream(self.samples) if self.stream else Rows(self.samples)

    def training(self):
        return DataLoader(
            self.dataset(),
            BATCH,
            shuffle=not self.stream,
            num_workers=self.workers,
            persistent_workers=self.persistent,
        )

    def validation(self):
        order = (
            {} if self.workers else {"shuffle": True, "generator": torch.Generator().manual_seed(1)}
        )
        return DataLoader(
            Rows(6),
            BATCH,
            num_workers=min(self.workers, 1),
            persistent_workers=self.persistent,
            **order,
        )


def seed():
    random.seed(5)
    np.random.seed(5)
    torch.manual_seed(5)


def outcome(model, validation_loss):
    return b"".join(p.detach().numpy().tobytes() for p in model.parameters()), float(
        validation_loss
    )


def after_failures(driver, directory, loading, steps, **options):
    """Start the script again after a failure in the step that follows each of `steps`, and return
    the outcome of the last start.
    """
    for step in steps:
        with warnings.catch_warnings(), suppress(Failure):
            warnings.simplefilter("ignore", unbroken.SaveWarning)
            driver(directory, loading, step, **options)
            raise AssertionError(f"the script did not get to step {step}")
    return driver(directory, loading, **options)


def hugging_face(
    directory, loading, fails_after=None, *, trainer_type=None, resume_from=None, **arguments
):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from unbroken.integrations.huggingface import UnbrokenCallback

    class Fails(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            if state.global_step == fails_after:
                raise Failure

    seed()
    given = {
        "output_dir": os.environ.get("TMPDIR", "/tmp"),
        "per_device_train_batch_size": BATCH,
        "per_device_eval_batch_size": BATCH,
        "num_train_epochs": EPOCHS,
        "max_steps": 15 if loading.stream else -1,
        "learning_rate": 0.01,
        "eval_strategy": "steps",
        "eval_steps": 3,
        "save_strategy": "no",
        "dataloader_num_workers": loading.workers,
        "dataloader_persistent_workers": loading.persistent,
        "dataloader_pin_memory": False,
    }
    args = TrainingArguments(**given | arguments, report_to="none", use_cpu=True, disable_tqdm=True)
    trainer = (trainer_type or Trainer)(
        Net(), args, train_dataset=loading.dataset(), eval_dataset=Rows(6), callbacks=[Fails()]
    )
    if directory is not None:
        trainer.add_callback(UnbrokenCallback(directory, **EVERY_STEP))
    trainer.train(resume_from)
    return outcome(
        trainer.model, sum(entry.get("eval_loss", 0) for entry in trainer.state.log_history)
    )


def lightning(
    directory,
    loading,
    fails_after=None,
    *,
    resume_from=None,
    callbacks=(),
    package="lightning.pytorch",
    **arguments,
):
    pl = importlib.import_module(package)
    from unbroken.integrations.lightning import UnbrokenCallback

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()
            self.register_buffer("validated", torch.zeros(()))

        def train_dataloader(self):
            return loading.training()

        def val_dataloader(self):
            return loading.validation()

        def training_step(self, batch, batch_idx):
            if self.global_step == fails_after:
                raise Failure
            return self.net(**batch)["loss"]

        def validation_step(self, batch, batch_idx):
            if not self.trainer.sanity_checking:
                self.validated = self.validated.clone() + self.net(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.01)

    seed()
    ours = [] if directory is None else [UnbrokenCallback(directory, **EVERY_STEP)]
    given = {
        "max_epochs": EPOCHS,
        "val_check_interval": 3,
        "enable_checkpointing": bool(callbacks),
        "inference_mode": False,
    }
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", module="(pytorch_)?lightning|torch")
        warnings.simplefilter("always", unbroken.EnvironmentChanged)
        module = Module()
        pl.Trainer(
            accelerator="cpu",
            callbacks=[*ours, *copy.deepcopy(callbacks)],
            **given | arguments,
            **quiet,
        ).fit(module, ckpt_path=resume_from)
    return outcome(module, module.validated)


class Plain:
    """Stands in for the run in the plain script."""

    epochs = staticmethod(range)

    def __init__(self, loader):
        self.loader, self.completed = loader, 0

    def batches(self):
        return self.loader

    def step(self, loss):
        self.completed += 1


def _loop(run, model, optimizer, validation, totals, fails_after):
    for _ in run.epochs(EPOCHS):
        for batch in run.batches():
            if run.completed == fails_after:
                raise Failure
            loss = model(**batch)["loss"]
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            run.step(loss)
            if run.completed % 3 == 0:
                totals["validation"] += sum(model(**one)["loss"].item() for one in validation)
    return outcome(model, totals["validation"])


def follow(directory, loading, fails_after=None):
    seed()
    model, loader, validation, totals = (
        Net(),
        loading.training(),
        loading.validation(),
        {"validation": 0.0},
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    parts = {"model": model, "optimizer": optimizer, "loader": loader, "extras": totals}
    run = Plain(loader) if directory is None else unbroken.follow(directory, **parts, **EVERY_STEP)
    return _loop(run, model, optimizer, validation, totals, fails_after)


def accelerate(directory, loading, fails_after=None, **configuration):
    from accelerate import Accelerator, DataLoaderConfiguration

    from unbroken.integrations import accelerate as integration

    seed()
    accelerator = Accelerator(cpu=True, dataloader_config=DataLoaderConfiguration(**configuration))
    model, totals = Net(), {"validation": 0.0}
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    model, optimizer, loader, validation = accelerator.prepare(
        model, optimizer, loading.training(), loading.validation()
    )
    parts = {
        "model": model,
        "optimizer": optimizer,
        "loader": loader,
        "extras": totals if accelerator.num_processes == 1 else None,
    }
    run = (
        Plain(loader)
        if directory is None
        else integration.follow(directory, accelerator, **parts, **EVERY_STEP)
    )
    return _loop(run, model, optimizer, validation, totals, fails_after)
