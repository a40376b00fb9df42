"""A trainer's own checkpoint from `unbroken leave` continues as the uninterrupted training does."""

import functools
import logging
import os
import signal
from pathlib import Path

import lightning as L
import msgspec
import pytest
import torch
import transformers
from torch.utils.data import DataLoader, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

import unbroken
from unbroken.core.launch.leaving import LEAVE, LeaveRequest, OwnCheckpoint
from unbroken.core.log import logger
from unbroken.integrations import huggingface, leaving, lightning
from unbroken.integrations.lightning.own_checkpoint import NO_RANDOM_STATE

pytestmark = pytest.mark.filterwarnings("ignore")

ROWS = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))
"""An epoch has four steps."""


class Crash(Exception):
    pass


class Left(BaseException):
    pass


class Regression(torch.nn.Module):
    def __init__(self, dropout):
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(4, 8), torch.nn.Dropout(dropout), torch.nn.Linear(8, 1)
        )

    def forward(self, x, labels=None):
        return {"loss": (self.layers(x) - x.sum(1, keepdim=True)).square().mean()}


def train_trainer(out, run=None, *, crash_after=None, resume=None, steps=10, **more):
    class Crashing(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            if state.global_step == crash_after:
                raise Crash

    arguments = transformers.TrainingArguments(
        out,
        max_steps=steps,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=2,
        learning_rate=0.01,
        lr_scheduler_type="constant_with_warmup",
        warmup_steps=8,
        eval_strategy="steps",
        eval_steps=3,
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
        report_to="none",
        **more,
    )
    data = [{"x": row, "labels": 0} for row in ROWS]
    ours = [huggingface.UnbrokenCallback(run, lose_at_most="1 step")] if run else []
    trainer = transformers.Trainer(
        Regression(0.2),
        arguments,
        train_dataset=data,
        eval_dataset=data,
        callbacks=[Crashing, *ours],
    )
    trainer.train(resume)
    return [one.tolist() for one in trainer.model.parameters()]


class KeepsRandomState(L.LightningModule):
    """The hooks that the manual suggests."""

    def on_save_checkpoint(self, checkpoint):
        checkpoint["rng"] = torch.get_rng_state()

    def on_load_checkpoint(self, checkpoint):
        torch.set_rng_state(checkpoint["rng"])


def train_lightning(
    out,
    run=None,
    *,
    crash_after=None,
    resume=None,
    steps=10,
    epochs=None,
    kind=DataLoader,
    is_random=False,
    base=L.LightningModule,
):
    class Module(base):
        def __init__(self):
            super().__init__()
            self.net = Regression(0.2 if is_random else 0.0)

        def training_step(self, batch, index):
            if self.global_step == crash_after:
                raise Crash
            return self.net(batch)["loss"]

        def validation_step(self, batch, index):
            self.log("val_loss", self.net(batch)["loss"])

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

    savers = [
        L.pytorch.callbacks.ModelCheckpoint(out, "{step}", save_top_k=-1, **when)
        for when in ({"every_n_train_steps": 5}, {"every_n_epochs": 1})
    ]
    ours = [lightning.UnbrokenCallback(run, lose_at_most="1 step")] if run else []
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    length = {"max_epochs": epochs} if epochs else {"max_steps": steps}
    trainer = L.Trainer(accelerator="cpu", callbacks=[*savers, *ours], **length, **quiet)
    module = Module()
    # Lightning's resume would give a stateful loader the first epoch's order.
    loader = kind(ROWS, 2, sampler=DistributedSampler(ROWS, 1, 0, shuffle=kind is DataLoader))
    if is_random:
        loader = kind(ROWS, 2, shuffle=True)
    trainer.fit(module, loader, DataLoader(ROWS, 4), ckpt_path=resume)
    return [one.tolist() for one in module.parameters()]


def train_stateful(*args, **given):
    return train_lightning(*args, **given, kind=StatefulDataLoader)


@pytest.fixture
def leave(directory, tmp_path, monkeypatch):
    """Return a function that does what the command does, without its launcher and its exit."""

    def exit_here(code):
        raise Left

    def leave(train, **given):
        answer = tmp_path / "answer.json"
        request = LeaveRequest(directory=str(directory), answer_file=str(answer), pid=-7)
        kill = os.kill
        with monkeypatch.context() as patch, pytest.raises(Left):
            patch.setenv(LEAVE, msgspec.json.encode(request).decode())
            patch.setattr(os, "kill", lambda pid, number: pid == -7 or kill(pid, number))
            patch.setattr(leaving, "STOP_WAIT_S", 0)
            patch.setattr(leaving, "exit_without_unwinding", exit_here)
            train(tmp_path / "out", directory, **given)
        return msgspec.json.decode(answer.read_bytes(), type=OwnCheckpoint)

    handler = signal.getsignal(signal.SIGTERM)
    yield leave
    signal.signal(signal.SIGTERM, handler)
    logger.setLevel(logging.INFO)


@pytest.mark.matrix(quick=3)
@pytest.mark.parametrize(
    ("train", "step"),
    [
        *((train_trainer, step) for step in (2, 3, 4, 6)),
        *((train_lightning, step) for step in (4, 8)),
        *((train_stateful, step) for step in (2, 4, 5, 7)),
    ],
)
def test_the_plain_trainer_reaches_the_uninterrupted_bits(directory, tmp_path, leave, train, step):
    whole = train(tmp_path / "whole")
    with pytest.raises(Crash):
        train(tmp_path / "out", directory, crash_after=step)
    saved = leave(train)
    assert saved.step == step and not any("inside an epoch" in note for note in saved.notes)
    assert unbroken.open(directory).certify().finished is False
    assert train(tmp_path / "rest", resume=saved.path) == whole
    assert train(tmp_path / "out", directory) == whole, "the run is still usable"


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize(
    ("train", "steps"), [(train_trainer, 3), (train_trainer, 6), (train_lightning, 8)]
)
def test_a_finished_run_can_be_extended_without_unbroken(directory, tmp_path, leave, train, steps):
    train(tmp_path / "out", directory, steps=steps)
    saved = leave(train, steps=steps)
    assert saved.step == steps and unbroken.open(directory).certify().finished
    assert train(tmp_path / "rest", resume=saved.path) == train(tmp_path / "whole")


def test_inside_an_epoch_lightning_does_as_from_its_own_checkpoint(directory, tmp_path, leave):
    train_lightning(tmp_path / "whole")
    with pytest.raises(Crash):
        train_lightning(tmp_path / "out", directory, crash_after=5)
    saved = leave(train_lightning)
    assert Path(saved.path) == tmp_path / "out/last-5.ckpt" and "inside an epoch" in saved.notes[1]
    own = train_lightning(tmp_path / "own", resume=tmp_path / "whole/step=5.ckpt")
    assert train_lightning(tmp_path / "out", resume="last") == own


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize(("step", "epochs"), [(4, 3), (5, 3), (5, None)])
def test_with_dropout_and_shuffling_lightning_does_as_from_its_own_checkpoint(
    directory, tmp_path, leave, step, epochs
):
    train = functools.partial(train_lightning, is_random=True, epochs=epochs)
    whole = train(tmp_path / "whole")
    own = train(tmp_path / "own", resume=tmp_path / f"whole/step={step}.ckpt")
    assert own != whole, "Lightning now resumes exactly, so the note is outdated"
    with pytest.raises(Crash):
        train(tmp_path / "out", directory, crash_after=step)
    saved = leave(train)
    assert saved.step == step and NO_RANDOM_STATE in saved.notes
    assert train(tmp_path / "rest", resume=saved.path) == own


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize(("step", "epochs"), [(4, 3), (8, None)])
def test_hooks_that_are_added_before_leaving_carry_the_random_state(
    directory, tmp_path, leave, step, epochs
):
    train = functools.partial(train_lightning, is_random=True, epochs=epochs)
    whole = train(tmp_path / "whole")
    with pytest.raises(Crash):
        train(tmp_path / "out", directory, crash_after=step)
    saved = leave(train, base=KeepsRandomState)
    assert train(tmp_path / "rest", resume=saved.path, base=KeepsRandomState) == whole


@pytest.mark.long
def test_with_max_steps_lightnings_own_checkpoint_of_an_epochs_end_is_not_exact(tmp_path):
    """Lightning takes the next epoch for finished too. `leave` avoids that, and so differs."""
    train = functools.partial(train_lightning, is_random=True, base=KeepsRandomState)
    whole = train(tmp_path / "whole")
    assert train(tmp_path / "own", resume=tmp_path / "whole/step=8.ckpt") != whole


def test_the_trainers_settings_neither_thin_the_checkpoint_nor_push_it_nor_remove_another(
    directory, tmp_path, leave, monkeypatch
):
    monkeypatch.setattr(transformers.Trainer, "init_hf_repo", lambda *_, **__: None)
    for upload in ("push_to_hub", "_push_from_checkpoint"):
        monkeypatch.setattr(transformers.Trainer, upload, lambda *_, **__: pytest.fail("pushed"))
    settings = {"save_only_model": True, "save_total_limit": 1, "push_to_hub": True}
    with pytest.raises(Crash):
        train_trainer(tmp_path / "out", directory, crash_after=2, **settings)
    (older := tmp_path / "out" / "checkpoint-1").mkdir()
    saved = leave(train_trainer, **settings)
    assert older.exists() and Path(saved.path, "optimizer.pt").exists()
