"""An odd value in a log, in metrics or in a trainer's state costs only itself."""

import enum
import json
import logging
import os
import threading

import lightning
import numpy as np
import pytest
import torch
import transformers
from torch.utils.data import DataLoader

import unbroken
from tests.rigs.forked_ranks import starts
from tests.rigs.scripts_in_process import Script
from tests.rigs.tiny_run import end_agent
from unbroken.core.log import logger
from unbroken.integrations import huggingface
from unbroken.integrations.lightning import UnbrokenCallback
from unbroken.integrations.plain_values import as_json, storable, with_live

pytestmark = pytest.mark.filterwarnings("ignore")

ROWS = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))
STEPS, CRASH_AFTER = 6, 4


class Level(enum.IntEnum):
    BELOW = -1


class Attributes(dict):
    __getattr__ = dict.__getitem__


class Unready:
    """Like a lazy array whose computation fails."""

    ndim = 0

    def item(self):
        raise OSError("no value")

    __str__ = item


def odd_values():
    circle = []
    circle.append(circle)
    name = os.fsdecode(b"\xff")
    return {
        "array": np.arange(3.0),
        "objects": np.array([None, len]),
        "wide": np.longdouble(1),
        "tensor": torch.ones(2, 2),
        "sparse": torch.ones(2).to_sparse(),
        "meta": torch.ones((), device="meta"),
        "by_class": {np.int64(10): 0.5, 2: 0.5, "all": 0.5, (1, 2): 0.5},
        "circle": circle,
        "lock": threading.Lock(),
        "date": np.datetime64("2026-01-01"),
        "attributes": Attributes(),
        "unready": Unready(),
        "surrogate": name,
        "by_file": {name: [name]},
        "huge": 1 << 70,
        "level": Level.BELOW,
        "long_text": "a\n" * 1000,
    }


class Crash(Exception):
    pass


class Regression(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(4, 1)

    def forward(self, x, labels=None):
        return {"loss": (self.layer(x) - x.sum(1, keepdim=True)).square().mean()}


def train_trainer(out, run=None, crash_after=None):
    class Odd(transformers.TrainerCallback):
        def __init__(self):
            self.counts = np.zeros(2)
            self.lock = threading.Lock()

        def state(self):
            return {"attributes": vars(self)}

        def on_step_begin(self, args, state, control, optimizer, **_):
            if state.global_step == crash_after:
                raise Crash
            with self.lock:
                self.counts += 1
            optimizer.param_groups[0]["lr"] = 0.01 * self.counts.sum().item()

        def on_step_end(self, args, state, control, **_):
            trainer._metrics = {"train": odd_values()}
            trainer.log(odd_values() | {"usual": np.float32(1)})

    arguments = transformers.TrainingArguments(
        out, max_steps=STEPS, save_strategy="no", use_cpu=True, disable_tqdm=True, report_to="none"
    )
    ours = [huggingface.UnbrokenCallback(run)] if run else []
    data = [{"x": row, "labels": 0} for row in ROWS]
    trainer = transformers.Trainer(
        Regression(), arguments, train_dataset=data, callbacks=[*ours, Odd()]
    )
    trainer._metrics = {}
    trainer.train()
    return trainer.model


def train_lightning(out, run=None, crash_after=None):
    class Odd(lightning.Callback):
        def __init__(self):
            self.count = 0
            self.lock = threading.Lock()

        def state_dict(self):
            return {"count": self.count, "tools": [self.lock]}

        def load_state_dict(self, state):
            self.count, (self.lock,) = state["count"], state["tools"]

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.automatic_optimization = False
            self.net = Regression()
            self.halve = lambda value: value / 2

        def training_step(self, batch):
            if self.global_step == crash_after:
                raise Crash
            with odd.lock:
                odd.count += 1
            self.optimizers().zero_grad()
            self.manual_backward(self.halve(self.net(batch)["loss"]) * odd.count)
            self.optimizers().step()
            self.log("usual", 1.0)
            # Lightning itself fails on the two that are replaced.
            self.trainer.callback_metrics.update(odd_values(), meta=None, circle=None)
            return {"loss": torch.ones(3)}

        def on_save_checkpoint(self, checkpoint):
            checkpoint["halve"] = self.halve

        def on_load_checkpoint(self, checkpoint):
            self.halve = checkpoint["halve"]

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    odd, module = Odd(), Module()
    lightning.Trainer(
        max_steps=STEPS,
        accelerator="cpu",
        callbacks=[odd, *([UnbrokenCallback(run)] if run else [])],
        logger=lightning.pytorch.loggers.CSVLogger(out),
        log_every_n_steps=1,
        enable_checkpointing=False,
        enable_progress_bar=False,
    ).fit(module, DataLoader(ROWS))
    return module


def train_own_loop(out, run=None, crash_after=None):
    model = Regression()
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    followed = run and unbroken.follow(run, model=model, optimizer=optimizer)
    for step in (followed.steps if run else range)(STEPS):
        if step == crash_after:
            followed.close()
            raise Crash
        optimizer.zero_grad()
        model(ROWS)["loss"].backward()
        optimizer.step()
        if run:
            followed.step(np.ones(2))
            followed.log({7: 1.0, "a//b": 1.0} | odd_values(), usual=1.0)
    if run:
        followed.close()
    return model


@pytest.fixture
def said(caplog, monkeypatch):
    monkeypatch.setattr(logger, "handlers", [caplog.handler])
    monkeypatch.setattr(caplog.handler, "level", logging.WARNING)
    return caplog


@pytest.mark.parametrize("train", [train_trainer, train_lightning, train_own_loop])
def test_a_training_with_odd_values_resumes_to_the_plain_weights(train, directory, tmp_path, said):
    with pytest.raises(Crash):
        train(tmp_path / "out", directory, CRASH_AFTER)
    resumed = train(tmp_path / "out", directory)
    end_agent(directory)

    plain = train(tmp_path / "plain")
    assert all(map(torch.equal, resumed.parameters(), plain.parameters()))
    assert [step for step, _ in starts(directory)] == [0, CRASH_AFTER]
    rows = map(json.loads, (directory / "metrics.jsonl").read_text().splitlines())
    assert [row["step"] for row in rows if "usual" in row] == list(range(1, STEPS + 1))
    assert "turned off" not in said.text and "not protected" not in said.text


def test_an_attached_loop_with_odd_values_in_its_history_resumes_with_consent(directory, said):
    script = Script(
        directory.parent,
        f"""
        from {__name__} import odd_values
        history, result = [], []
        for row in torch.randn({STEPS}, 4, 8):
            history.append(odd_values() | {{"loss": update(row)}})
            result.append(odd_values()["by_file"])
        """,
    )
    assert script.attached(fail_after=CRASH_AFTER + 1, every=1) is None
    assert "history could not be restored" in script.refusal()
    resumed = script.allowing("lost")
    assert script.num_updates == STEPS - CRASH_AFTER
    assert resumed == script.plain()
    assert "Snapshots leave out history[0]['meta']" in script.notes()
    assert "turned off" not in said.text and "not protected" not in said.text


def test_the_json_of_a_log_is_the_same_after_a_restore():
    text = json.dumps(as_json(odd_values()), sort_keys=True)
    restored = json.loads(text)
    assert (restored["array"], restored["by_class"]["10"]) == ([0, 1, 2], 0.5)
    assert json.dumps(as_json(restored), sort_keys=True) == text


def test_what_cannot_be_stored_is_named_once_and_keeps_its_value_from_the_set_up(said):
    usual = {"counts": np.arange(2), "pair": (1, torch.ones(2))}
    assert storable(usual, "usual") is usual

    for count in (1, 2):
        saved = storable({"count": count, "tools": (0, threading.Thread())}, "some_callback")
    assert [text.split()[0] for text in said.messages] == ["some_callback.tools[1]:"]

    thread = threading.Thread()
    restored = with_live(saved, lambda: {"count": 0, "tools": (5, thread)})
    assert restored == {"count": 2, "tools": (0, thread)}
    assert with_live(saved, dict) == saved
