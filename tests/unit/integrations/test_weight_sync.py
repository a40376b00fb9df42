"""When a restart may leave out the broadcast of the initial weights.

`test_restart_broadcasts.py` compares the results.
"""

import functools

import pytest
import torch
import transformers

from tests.rigs.tiny_run import end_agent, train
from unbroken.integrations.fast_start import weight_sync
from unbroken.integrations.huggingface import UnbrokenCallback
from unbroken.store.repository import Repository


@pytest.fixture
def trainer(tmp_path):
    model = transformers.GPT2LMHeadModel(
        transformers.GPT2Config(n_layer=1, n_embd=4, n_head=1, n_positions=4, vocab_size=8)
    )
    arguments = transformers.TrainingArguments(
        str(tmp_path / "out"), use_cpu=True, report_to="none"
    )
    return transformers.Trainer(model, arguments, callbacks=[UnbrokenCallback(tmp_path / "run")])


def wrap(owner, name):
    method = getattr(owner, name)
    setattr(owner, name, functools.wraps(method)(lambda *_: None))


class Quantised(torch.nn.Parameter):
    pass


HAZARDS = {
    "on_train_begin": lambda trainer: wrap(trainer.callback_handler.callbacks[0], "on_train_begin"),
    "_inner_training_loop": lambda trainer: wrap(trainer, "_inner_training_loop"),
    "Linear.train": lambda trainer: wrap(trainer.model.lm_head, "train"),
    "state_dict": lambda trainer: wrap(trainer.model, "state_dict"),
    "hook": lambda trainer: trainer.model.register_state_dict_post_hook(lambda *_: None),
    "Quantised": lambda trainer: trainer.model.register_parameter(
        "packed", Quantised(torch.zeros(1))
    ),
}


@pytest.mark.parametrize("hazard", HAZARDS)
def test_weights_are_broadcast_if_unknown_code_runs_before_the_restore(trainer, hazard):
    assert weight_sync.reason_to_sync(trainer) == ""
    HAZARDS[hazard](trainer)
    assert hazard in weight_sync.reason_to_sync(trainer)


@pytest.mark.parametrize(
    "doubt", ["a new launch", "another training", "no checkpoint", "no resume"]
)
def test_a_restore_is_certain_only_at_a_restart_with_a_checkpoint(tmp_path, monkeypatch, doubt):
    run = str(tmp_path / "run")
    train(tmp_path / "run", 1)
    end_agent(tmp_path / "run")
    opened = [(0, run)]
    monkeypatch.setattr(weight_sync, "opened_so_far", lambda: opened)
    assert weight_sync.will_restore(run)
    if doubt == "no checkpoint":
        monkeypatch.setattr(Repository, "visible", lambda _: [])
    elif doubt == "no resume":
        monkeypatch.setenv("UNBROKEN_RESUME", "never")
    else:
        opened = [(0, f"{run}-2")] if doubt == "another training" else []
    assert not weight_sync.will_restore(run)


def test_I23_a_folder_that_cannot_be_read_only_keeps_the_broadcast(trainer, tmp_path, monkeypatch):
    monkeypatch.setattr(weight_sync, "opened_so_far", lambda: [(0, str(tmp_path / "gone"))])
    monkeypatch.setattr(torch.distributed, "get_rank", lambda: 0)
    assert not weight_sync._may_skip(trainer, str(tmp_path / "gone"))
