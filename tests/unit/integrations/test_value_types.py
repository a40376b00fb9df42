"""What a program saves comes back with its type, and a library's callback keeps its state."""

import argparse
import dataclasses
import enum
import logging
import time
from collections import OrderedDict, defaultdict, deque, namedtuple
from copy import deepcopy
from pathlib import Path

import lightning
import numpy as np
import pandas as pd
import pytest
import torch
import torchmetrics
import transformers
from lightning.pytorch.callbacks import LearningRateMonitor, ModelCheckpoint, TQDMProgressBar
from omegaconf import OmegaConf
from torch import nn
from torch.utils.data import DataLoader

import unbroken
from tests.rigs.forked_ranks import starts
from tests.rigs.tiny_run import end_agent
from unbroken.core.log import logger
from unbroken.data.own_state import read_own_state, write_own_states
from unbroken.integrations import huggingface
from unbroken.integrations.lightning import UnbrokenCallback
from unbroken.integrations.object_values import ObjectCodec
from unbroken.integrations.plain_values import storable, with_live
from unbroken.integrations.private_state import PrivateState
from unbroken.state.flatten import flatten, view
from unbroken.state.rebuild import rebuild

pytestmark = pytest.mark.filterwarnings("ignore")

ROWS = torch.randn(4, 4, generator=torch.Generator().manual_seed(0))
STEPS, CRASHES = 12, (5, 9)

Pair = namedtuple("Pair", "count layer")


class Phase(enum.IntEnum):
    EARLY = 0
    LATE = 1


@dataclasses.dataclass
class Parts:
    count: int
    layer: nn.Module


class History(list):
    def last(self):
        return self[-1]


class Name(str):
    pass


class Tally:
    def __init__(self, count=0):
        self.counts = [count]

    def state_dict(self):
        return {"counts": self.counts}

    def load_state_dict(self, state):
        self.counts.clear()
        self.counts += state["counts"]


class Crash(Exception):
    pass


def zero():
    return 0


def layer(n):
    made = nn.Linear(1, 1, bias=False)
    nn.init.constant_(made.weight, n)
    return made


def metric(n):
    made = torchmetrics.SumMetric()
    made.update(float(n))
    return made


def optimizer(n):
    made = torch.optim.SGD(layer(0).parameters(), lr=n, momentum=0.5)
    made.param_groups[0]["params"][0].grad = torch.ones(1, 1)
    made.step()
    return made


# By name: makes a value from a number, and reads that number.
CREATED = {
    "module": (layer, lambda value: value.weight.item()),
    "option of a module": (lambda n: nn.Softplus(beta=n), lambda value: value.beta),
    "parameter": (lambda n: layer(n).weight, lambda value: value.item()),
    "stateful": (Tally, lambda value: value.counts[0]),
    "dataclass": (lambda n: Parts(n, layer(n)), lambda value: value.layer.weight.item()),
    "named tuple": (lambda n: Pair(n, layer(n)), lambda value: value.layer.weight.item()),
    "namespace": (lambda n: argparse.Namespace(a=layer(n)), lambda value: value.a.weight.item()),
    "deque": (lambda n: deque([layer(n)], 2), lambda value: value[0].weight.item()),
    "enum": (lambda n: Phase(n > 1), lambda value: value + 1),
    "enum key": (lambda n: {Phase.LATE: n}, lambda value: value[Phase.LATE]),
    "integer key": (lambda n: {0: n}, lambda value: value[0]),
    "tuple": (lambda n: (n,), lambda value: value[0]),
    "ordered": (lambda n: OrderedDict(a=n), lambda value: value["a"]),
    "path": (lambda n: Path(str(n)), lambda value: int(value.name)),
    "set": (lambda n: {n}, max),
    "NumPy scalar": (np.float32, float),
    "scalar tensor": (torch.tensor, int),
    "OmegaConf": (lambda n: OmegaConf.create({"a": n}), lambda value: value.a),
    "defaultdict": (lambda n: defaultdict(list, a=n), lambda value: value["a"]),
    "list's subclass": (lambda n: History([n]), lambda value: value.last()),
    "text's subclass": (Name, int),
    "factory": (lambda n: defaultdict(zero, a=n), lambda value: value["a"] + value["b"]),
}
FILLED = {
    "metric": (metric, lambda value: value.compute().item()),
    "optimizer": (optimizer, lambda value: value.param_groups[0]["lr"]),
}
VALUES = CREATED | FILLED


def made_from(n):
    return {name: make(n) for name, (make, _) in VALUES.items()}


def advance(values):
    """Change the values of `made_from(1)` to those of `made_from(2)`, most by replacing them."""
    values["metric"].update(1.0)
    values.update(made_from(2), metric=values["metric"])


def described(values):
    return {name: (type(values[name]), read(values[name])) for name, (_, read) in VALUES.items()}


def through_a_snapshot(state):
    return rebuild({item.piece.pointer: (item.piece, bytes(view(item))) for item in flatten(state)})


@pytest.fixture
def said(caplog, monkeypatch):
    monkeypatch.setattr(logger, "handlers", [caplog.handler])
    monkeypatch.setattr(caplog.handler, "level", logging.WARNING)
    return caplog


def test_each_value_comes_back_and_an_object_is_the_one_of_the_set_up(said):
    live = made_from(1)
    weight = live["module"].weight
    restored = with_live(through_a_snapshot(storable(made_from(2), "state")), lambda: live)
    assert described(restored) == described(made_from(2))
    assert all(restored[name] is live[name] for name in ("module", "metric", "optimizer"))
    assert restored["module"].weight is weight
    assert said.messages == []


def test_an_object_that_the_set_up_lacks_is_created_or_named(said):
    objects = ObjectCodec()
    saved = through_a_snapshot(storable(made_from(2), "state"))
    restored = with_live(saved, lambda: dict.fromkeys(VALUES), objects, "state")
    for name, (make, read) in CREATED.items():
        assert (type(restored[name]), read(restored[name])) == (type(make(2)), 2), name
    objects.report_missing()
    assert [text.split()[0] for text in said.messages] == [
        "state.metric:",
        "state.optimizer:",
    ]


def test_a_copy_does_not_overwrite_the_object_that_it_was_at_first():
    model, average = layer(1), layer(2)
    saved = storable([model, layer(3), average, layer(4), average], "state", ObjectCodec(model))
    assert saved[0]["tensors"] == []
    live = [model, model, average, average, average]
    restored = with_live(through_a_snapshot(saved), lambda: live, ObjectCodec(model))
    assert [one.weight.item() for one in restored] == [1, 3, 2, 4, 2]
    assert restored[0] is model and restored[2] is restored[4] is average


def test_what_an_object_holds_beside_its_state_is_not_copied_if_it_is_large():
    class Distiller(Tally):
        teacher = None

    distiller = Distiller()
    distiller.teacher = torch.zeros(1 << 20)
    assert storable(distiller, "state")["tensors"] == []


TABLES = {
    "array": lambda n: np.array([str(n)], object),
    "cells": lambda n: pd.DataFrame({"scale": [n / 2]}, pd.MultiIndex.from_tuples([("a", "b")])),
    "columns": lambda n: pd.DataFrame({str(n): [0]}),
    "index": lambda n: pd.Series([0], [n]),
    "attribute": lambda n: argparse.Namespace(names=pd.Index([str(n)])),
}


@pytest.mark.parametrize("make", TABLES.values(), ids=TABLES)
def test_a_table_comes_back_with_its_values(make, said):
    saved = through_a_snapshot(storable({"table": make(1)}, "state"))
    for live in ({"table": make(2)}, {}):
        restored = with_live(saved, live.copy, ObjectCodec(), "restored")
        assert repr(restored["table"]) == repr(make(1))
    assert said.messages == []


class Regression(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer, self.activation = nn.Linear(4, 1), nn.Softplus(beta=2)

    def forward(self, x, labels=None):
        return {"loss": (self.activation(self.layer(x)) - 1).square().mean()}


def train_lightning(out, run=None, crash_after=None):
    class Keeper(lightning.Callback):
        def __init__(self):
            self.state, self.average = {"values": made_from(1)}, None

        def on_train_batch_end(self, trainer, module, *_):
            if trainer.global_step == 2:
                advance(self.state["values"])
                self.average = deepcopy(module.net.layer)
            if self.average is not None:
                self.average.weight.data.lerp_(module.net.layer.weight.data, 0.5)

        def state_dict(self):
            return self.state | {"average": self.average}

        def load_state_dict(self, state):
            self.state["values"], self.average = state["values"], state["average"]

    class Data(lightning.LightningDataModule):
        def __init__(self):
            super().__init__()
            self.tally = Tally()

        def train_dataloader(self):
            return DataLoader(ROWS)

        val_dataloader = train_dataloader

        def state_dict(self):
            return {"tally": self.tally}

        def load_state_dict(self, state):
            self.tally = state["tally"]

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Regression()

        def training_step(self, batch):
            if self.global_step == crash_after:
                raise Crash
            if self.global_step == 2:
                self.net.activation = nn.Softplus(beta=3)
            if self.global_step == 7:
                self.net.activation = nn.LeakyReLU(0.3)
            data.tally.counts[0] += 1
            return self.net(batch)["loss"] * data.tally.counts[0]

        def validation_step(self, batch):
            self.log("score", float(self.current_epoch))

        def on_save_checkpoint(self, checkpoint):
            checkpoint.update(parts=Parts(1, self.net.layer), activation=self.net.activation)
            checkpoint["optimizer"] = self.trainer.optimizers[0]

        def on_load_checkpoint(self, checkpoint):
            assert checkpoint["optimizer"] is self.trainer.optimizers[0]
            self.net.layer = checkpoint["parts"].layer
            self.net.activation = checkpoint["activation"]

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01, momentum=0.5)

    keeper, data, module, rates = Keeper(), Data(), Module(), LearningRateMonitor("step")
    saver = ModelCheckpoint(out / "saves", monitor="score", save_last=True)
    newest = ModelCheckpoint(out / "newest", monitor="step", mode="max")
    lightning.Trainer(
        max_steps=STEPS,
        accelerator="cpu",
        callbacks=[keeper, newest, saver, rates, *([UnbrokenCallback(run)] if run else [])],
        logger=lightning.pytorch.loggers.CSVLogger(out),
        log_every_n_steps=1,
        enable_model_summary=False,
    ).fit(module, data)
    saves = {path.name: torch.load(path, weights_only=False) for path in (out / "saves").iterdir()}
    return (
        [one.tolist() for one in (*module.parameters(), keeper.average.weight)],
        described(keeper.state["values"]),
        {name: save["global_step"] for name, save in saves.items()},
        (rates.lrs, saver.current_score),
    )


def train_trainer(out, run=None, crash_after=None):
    class Keeper(transformers.TrainerCallback):
        def __init__(self):
            vars(self).update(made_from(1), best=None)

        def state(self):
            return {"attributes": vars(self)}

        def on_step_begin(self, args, state, control, model, **_):
            if state.global_step == crash_after:
                raise Crash
            if state.global_step == 2:
                advance(vars(self))
                self.best = deepcopy(model.layer)

    arguments = transformers.TrainingArguments(
        out, max_steps=STEPS, save_strategy="no", use_cpu=True, report_to="none"
    )
    keeper, ours = Keeper(), [huggingface.UnbrokenCallback(run)] if run else []
    data = [{"x": row, "labels": 0} for row in ROWS]
    trainer = transformers.Trainer(
        Regression(), arguments, train_dataset=data, callbacks=[*ours, keeper]
    )
    trainer.train()
    weights = [one.tolist() for one in (*trainer.model.parameters(), keeper.best.weight)]
    return weights, described(vars(keeper))


@pytest.mark.parametrize("train", [train_lightning, train_trainer])
def test_a_training_whose_state_holds_objects_resumes_twice(train, directory, tmp_path, said):
    for step in CRASHES:
        with pytest.raises(Crash):
            train(tmp_path / "out", directory, step)
    resumed = train(tmp_path / "out", directory)
    end_agent(directory)
    assert resumed == train(tmp_path / "plain")
    assert [step for step, _ in starts(directory)] == [0, *CRASHES]
    assert not said.messages


def test_private_state_has_no_time_and_nothing_of_a_callback_with_a_progress_bar():
    saver, bar = ModelCheckpoint("saves"), TQDMProgressBar()
    private = PrivateState([saver, bar], lambda callback: callback.state_dict())
    assert private.state() == {}

    saver._last_global_step_saved, saver._last_time_checked = 4, time.time()
    saver.best_k_models["a.ckpt"] = torch.ones(())
    bar._current_eval_dataloader_idx, bar.train_progress_bar = 1, transformers.logging.tqdm()
    expected = {"values": {"_last_global_step_saved": 4}, "packed": {}}
    assert private.state() == {"ModelCheckpoint": expected}


class Owner:
    """Like a dataset or a scheduler whose state holds objects."""

    def __init__(self, n, late=None):
        self.state = {"parts": Parts(n, layer(n)), "recent": deque([Tally(n)]), "late": late}

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state

    def numbers(self):
        return self.state["parts"].layer.weight.item(), self.state["recent"][0].counts


def test_the_objects_in_a_datasets_state_come_back_or_are_named(said):
    dataset = Owner(1)
    write_own_states([(dataset, read_own_state(Owner(2)))])
    assert (dataset.numbers(), said.messages) == ((2, [2]), [])

    write_own_states([(dataset, read_own_state(Owner(2, late=Tally())))])
    assert "/state/late" in said.messages[0]


@dataclasses.dataclass
class Imported:
    count: int


def test_the_objects_of_an_own_loop_come_back_or_are_named(directory, said, monkeypatch):
    class WithExtraState(Regression):
        def get_extra_state(self):
            return {"tally": self.tally}

        def set_extra_state(self, state):
            self.tally = state["tally"]

    def follow(n, config):
        model, owner = WithExtraState(), Owner(n)
        model.tally = Tally(n)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        extras = {"owner": owner, "config": config}
        unbroken.follow(directory, model=model, optimizer=optimizer, extras=extras).close()
        return owner.numbers(), model.tally.counts

    follow(2, Imported(2))
    monkeypatch.delitem(globals(), "Imported")
    assert follow(1, None) == ((2, [2]), [2])
    end_agent(directory)
    assert any("/config" in text and "Imported" in text for text in said.messages)
