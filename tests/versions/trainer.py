"""Resume the installed Trainer in one process.

The versions differ most where an epoch ends inside an accumulation.
"""

import pytest
import torch
from transformers import Trainer, TrainerCallback

import unbroken
from tests.scripts.trainer_run import Sentences, make, weights
from unbroken.integrations.huggingface import UnbrokenCallback

pytestmark = pytest.mark.long


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return (Sentences(12)[index] for index in range(12))


class Hooks(TrainerCallback):
    """Draws a random number in each hook of an epoch, and fails in the `fails_at`-th batch of this
    process.
    """

    def __init__(self, fails_at=0):
        self._batches = iter(range(fails_at - 1, -(10**6), -1))

    def on_epoch_begin(self, args, state, control, **_):
        torch.rand(1)

    on_epoch_end = on_epoch_begin

    def on_substep_end(self, args, state, control, **_):
        if next(self._batches) == 0:
            raise ArithmeticError("broken on purpose")

    on_optimizer_step = on_substep_end


def trainer_of(folder, data, *callbacks, **arguments):
    trainer = make(folder, *callbacks, **{"num_train_epochs": 3, "logging_steps": 2} | arguments)
    trainer.train_dataset = data
    return trainer


def logged(trainer):
    return [
        {name: entry.get(name) for name in ("step", "epoch", "loss", "eval_loss", "train_loss")}
        for entry in trainer.state.log_history
    ]


CASES = {
    "whole updates": (Sentences(12), {"gradient_accumulation_steps": 2}),
    "no accumulation": (Sentences(6), {"gradient_accumulation_steps": 1}),
    "two batches left": (Sentences(15), {"gradient_accumulation_steps": 3}),
    "two batches left, of which up to 4.51 use one": (
        Sentences(16),
        {"gradient_accumulation_steps": 3},
    ),
    "a short epoch": (Sentences(4), {"gradient_accumulation_steps": 3, "num_train_epochs": 5}),
    "workers": (
        Sentences(14),
        {"gradient_accumulation_steps": 2, "num_train_epochs": 2, "dataloader_num_workers": 1},
    ),
    "a stream": (Stream(), {"gradient_accumulation_steps": 2, "max_steps": 7}),
}


@pytest.mark.parametrize("case", CASES)
def test_a_trainer_that_fails_after_each_update_ends_in_the_plain_bits(case, directory, tmp_path):
    data, arguments = CASES[case]
    plain = trainer_of(tmp_path / "plain", data, Hooks(), **arguments)
    plain.train()
    for attempt in range(30):
        hooks = Hooks(fails_at=arguments["gradient_accumulation_steps"] + 2)
        ours = UnbrokenCallback(directory, lose_at_most="1 step")
        kept = trainer_of(tmp_path / "kept", data, ours, hooks, **arguments)
        try:
            kept.train()
            break
        except ArithmeticError:
            ours._loop.abandon()
        assert attempt < 29, "it makes no progress"
    assert attempt >= 1 and weights(kept.model) == weights(plain.model)
    assert logged(kept) == logged(plain)
    assert unbroken.open(directory).certify().grade == "sequence"


def test_a_trainer_without_the_callback_trains_as_the_library_does(tmp_path, monkeypatch):
    UnbrokenCallback(tmp_path / "unused")
    patched = trainer_of(tmp_path, Sentences(15), gradient_accumulation_steps=3)
    patched.train()
    loop = Trainer._inner_training_loop
    monkeypatch.setattr(Trainer, "_inner_training_loop", getattr(loop, "__wrapped__", loop))
    plain = trainer_of(tmp_path, Sentences(15), gradient_accumulation_steps=3)
    plain.train()
    assert (weights(patched.model), logged(patched)) == (weights(plain.model), logged(plain))
