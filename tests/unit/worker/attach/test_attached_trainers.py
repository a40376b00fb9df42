"""The run folders of attached trainings, and the files that the stacks write themselves."""

import os
from types import SimpleNamespace

import pytest
import torch

from tests.rigs.recorded import serve_attached
from unbroken.core.errors import Refused
from unbroken.core.launch.attachment import ATTACHMENT, Attachment, attachment_in_force
from unbroken.integrations import attaching
from unbroken.worker.attach import trainings


@pytest.fixture
def attach(tmp_path, links, monkeypatch):
    def start_process(**fields):
        monkeypatch.setattr(trainings, "_last_number", None)
        monkeypatch.setenv(
            ATTACHMENT,
            Attachment(directory=str(tmp_path / "run"), link=links.path, **fields).encoded(),
        )

    serve_attached(links, tmp_path / "run")
    monkeypatch.setattr("unbroken.worker.attach.supervisor._die_with", lambda *_: None)
    return start_process


def train():
    with trainings.training("a trainer", 0) as directory:
        assert attachment_in_force() is None, "what a training starts is not attached"
        return os.path.basename(directory)


def test_trainings_are_numbered_across_the_processes_of_a_command(attach):
    attach()
    assert [train(), train()] == ["run", "run-2"]
    attach()
    assert train() == "run-3"
    for _restart in range(2):
        attach(is_rank=True, trainings_before=3)
        assert [train(), train()] == ["run-4", "run-5"]


def test_a_command_that_starts_fewer_processes_than_asked_for_is_refused(attach, monkeypatch):
    monkeypatch.delenv("UNBROKEN_LAUNCH_FILE")  # under a launcher, a refusal ends the process
    attach(flags={"nnodes": "--nnodes=4"})
    with pytest.raises(Refused, match="--nnodes=4 is for the launcher inside"):
        train()


def test_a_trainer_gets_our_callback_for_one_training_unless_it_has_its_own(attach, tmp_path):
    from transformers import Trainer as RealTrainer
    from transformers import TrainerCallback, TrainingArguments

    from unbroken.integrations.huggingface import UnbrokenCallback

    class Trainer(RealTrainer):
        def __init__(self, *callbacks):
            super().__init__(
                torch.nn.Linear(1, 1),
                TrainingArguments(tmp_path / "out", use_cpu=True, report_to="none"),
            )
            self.callback_handler.callbacks = list(callbacks)

        def train(self, resume_from_checkpoint=None, trial=None):
            return [
                os.path.basename(callback._directory)
                for callback in self.callback_handler.callbacks
            ]

    attaching.patch_transformers(SimpleNamespace(Trainer=Trainer, TrainerCallback=TrainerCallback))
    assert Trainer().train() == []
    attach(is_rank=True)
    trainer = Trainer()
    assert (trainer.train(), trainer.train()) == (["run"], ["run-2"])
    assert Trainer(UnbrokenCallback(tmp_path / "own")).train() == ["own"]
