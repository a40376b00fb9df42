"""Trainers that search their batch size, replace their loop or come from another package."""

import inspect
import textwrap

import pytest
import torch
import transformers.trainer
from transformers import Trainer

import unbroken
from tests.rigs import noisy_loaders as scripts
from tests.rigs.noisy_loaders import Failure, Loading, after_failures
from tests.rigs.waiting import wait_until

pytestmark = pytest.mark.filterwarnings(scripts.SLOW_DISK)


@pytest.mark.long
def test_a_restart_keeps_the_batch_size_that_auto_find_batch_size_has_found(directory, tmp_path):
    class Small(Trainer):
        def training_step(self, model, inputs, *args, **given):
            tried.append(len(inputs["x"]))
            if len(inputs["x"]) > 2:
                raise torch.OutOfMemoryError("CUDA out of memory.")
            return super().training_step(model, inputs, *args, **given)

    tried, options = (
        [],
        {"trainer_type": Small, "auto_find_batch_size": True, "per_device_train_batch_size": 3},
    )
    whole = scripts.hugging_face(tmp_path / "whole", Loading(), **options)
    assert tried == [3] + [2] * 15
    with pytest.raises(Failure):
        scripts.hugging_face(directory, Loading(), 7, **options)
    wait_until(
        lambda: any(one.step for one in unbroken.open(directory).steps()),
        "a checkpoint with the smaller batch",
    )
    tried.clear()
    assert scripts.hugging_face(directory, Loading(), **options) == whole
    assert set(tried) == {2}


@pytest.mark.long
def test_a_loop_that_is_compiled_from_the_trainers_source_resumes_exactly(directory, monkeypatch):
    """Unsloth edits the text of `_inner_training_loop`, and installs the result."""
    source = textwrap.dedent(inspect.getsource(Trainer._inner_training_loop)).replace(
        "_inner_training_loop", "_fast_loop", 1
    )
    namespace = dict(vars(transformers.trainer))
    exec(source.replace("logger.info(", "logger.debug("), namespace)
    monkeypatch.setattr(Trainer, "_inner_training_loop", namespace["_fast_loop"])
    assert after_failures(scripts.hugging_face, directory, Loading(), [7]) == scripts.hugging_face(
        None, Loading()
    )


def test_a_loop_that_runs_its_epochs_itself_is_refused_before_its_first_update(directory):
    source = textwrap.dedent(inspect.getsource(Trainer._inner_training_loop)).replace(
        "self._run_epoch(", "own_epoch(self, "
    )
    namespace = vars(transformers.trainer) | {"own_epoch": Trainer._run_epoch}
    exec(source, namespace)
    own = type("Own", (Trainer,), {"_inner_training_loop": namespace["_inner_training_loop"]})
    with pytest.raises(
        unbroken.Refused, match=r"Own._inner_training_loop does not call self._run_epoch"
    ):
        scripts.hugging_face(directory, Loading(), trainer_type=own)


def test_a_trainer_whose_epoch_takes_other_arguments_is_refused(directory, monkeypatch):
    epochs = []

    def run_epoch(self, epoch, train_dataloader):
        epochs.append(epoch)

    def tolerant(self, **given):
        run_epoch(self, given["epoch"], given["train_dataloader"])

    tolerant.__signature__ = inspect.signature(run_epoch)
    monkeypatch.setattr(Trainer, "_run_epoch", tolerant)
    with pytest.raises(unbroken.Refused, match=r"has no _run_epoch\(steps_in_epoch=\)"):
        scripts.hugging_face(directory, Loading())
    assert not epochs and not (directory / "run.json").exists()


@pytest.mark.long
def test_pytorch_lightning_and_its_own_callbacks_resume_exactly(directory):
    from pytorch_lightning.callbacks import StochasticWeightAveraging

    averaging = StochasticWeightAveraging(0.01, swa_epoch_start=1, device=None)
    options = {
        "package": "pytorch_lightning",
        "callbacks": [averaging],
        "enable_checkpointing": False,
        "limit_val_batches": 0,
    }
    assert after_failures(
        scripts.lightning, directory, Loading(), [7], **options
    ) == scripts.lightning(None, Loading(), **options)
