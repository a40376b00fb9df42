"""A run takes precedence over the framework's own checkpoints, and Lightning's hooks see a whole
checkpoint.
"""

from types import SimpleNamespace

import lightning.pytorch as pl
import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from transformers import Trainer

from tests.rigs import noisy_loaders as scripts
from tests.rigs.noisy_loaders import Failure, Loading, after_failures
from tests.scripts import lightning_run
from unbroken.integrations.huggingface import UnbrokenCallback

pytestmark = pytest.mark.filterwarnings(scripts.SLOW_DISK)


@pytest.mark.long
@pytest.mark.parametrize("names_folder", [True, False])
def test_the_trainers_torn_checkpoint_is_not_read_once_the_run_exists(
    names_folder, directory, tmp_path
):
    output = tmp_path / "output"
    saves = {"output_dir": output, "save_strategy": "steps", "save_steps": 4}
    with pytest.raises(Failure):
        scripts.hugging_face(directory, Loading(), 7, **saves)
    (output / "checkpoint-8").mkdir()
    resumed = scripts.hugging_face(
        directory,
        Loading(),
        resume_from=str(output / "checkpoint-8") if names_folder else True,
        **saves,
    )
    assert resumed == scripts.hugging_face(None, Loading())
    assert (output / "checkpoint-8" / "trainer_state.json").exists()


def test_a_subclass_that_reads_the_checkpoint_first_does_not_get_it(directory, tmp_path):
    class Reads(Trainer):
        def __init__(self, *args, callbacks, **given):
            super().__init__(*args, callbacks=[*callbacks, UnbrokenCallback(directory)], **given)

        def train(self, resume_from_checkpoint=None):
            asked.append(resume_from_checkpoint)
            return super().train(resume_from_checkpoint)

    asked = []
    for checkpoint in (None, str(tmp_path / "torn")):
        scripts.hugging_face(
            None, Loading(), trainer_type=Reads, resume_from=checkpoint, max_steps=1
        )
    assert asked == [None, None]


def test_lightnings_torn_checkpoint_is_not_read_once_the_run_exists(directory, tmp_path):
    with pytest.raises(Failure):
        scripts.lightning(directory, Loading(), 5)
    (tmp_path / "last.ckpt").write_bytes(b"PK")
    assert scripts.lightning(
        directory, Loading(), resume_from=tmp_path / "last.ckpt"
    ) == scripts.lightning(None, Loading())


@pytest.mark.long
@pytest.mark.parametrize("loading", [Loading(), Loading(workers=1)], ids=["main", "workers"])
@pytest.mark.parametrize("step", [5, 7])
def test_a_run_that_began_from_lightnings_checkpoint_resumes_its_first_snapshot_without_it(
    step, loading, directory, tmp_path
):
    saving = ModelCheckpoint(
        tmp_path, filename="{step}", save_top_k=-1, every_n_train_steps=None if step == 5 else step
    )
    scripts.lightning(None, loading, callbacks=[saving], val_check_interval=1.0)
    options = {"resume_from": tmp_path / f"step={step}.ckpt", "val_check_interval": 1.0}
    whole = scripts.lightning(tmp_path / "whole", loading, **options)
    assert (
        after_failures(scripts.lightning, directory, loading, [step, step + 1], **options) == whole
    )


@pytest.mark.long
@pytest.mark.parametrize("is_own", [True, False])
def test_lightning_writes_over_the_checkpoints_of_lost_steps_but_not_over_another_jobs(
    is_own, directory, tmp_path, monkeypatch
):
    outputs = SimpleNamespace(is_own=lambda path: is_own, is_inherited=lambda path: False)
    monkeypatch.setattr(
        "unbroken.integrations.lightning.repeated_saves.job_files",
        lambda: SimpleNamespace(outputs=outputs),
    )
    options = {
        "callbacks": [ModelCheckpoint(tmp_path / "out", "{step}", save_last=True)],
        "val_check_interval": 1.0,
    }
    with pytest.raises(Failure):
        scripts.lightning(directory, Loading(), 2, **options)
    with pytest.raises(Failure):  # the files of steps that no snapshot holds
        scripts.lightning(None, Loading(), 12, **options)
    scripts.lightning(directory, Loading(), **options)
    kept = set() if is_own else {"last-v1", "step=10"}
    assert {path.stem for path in tmp_path.glob("out/*")} == {"last", "step=15"} | kept


@pytest.mark.long
def test_lightning_remembers_its_checkpoints_under_another_name_of_their_folder(
    directory, tmp_path
):
    first, second = (
        ModelCheckpoint(tmp_path / name, "{step}", save_last=True)
        for name in ("12-00-00", "13-00-00")
    )
    with pytest.raises(Failure):
        scripts.lightning(directory, Loading(), 7, callbacks=[first], val_check_interval=1.0)
    (tmp_path / "13-00-00").symlink_to("12-00-00")
    scripts.lightning(directory, Loading(), callbacks=[second], val_check_interval=1.0)
    assert {path.stem for path in tmp_path.glob("12-00-00/*")} == {"last", "step=15"}


class Data(pl.LightningDataModule):
    def __init__(self, size=2):
        super().__init__()
        self.save_hyperparameters()

    def state_dict(self):
        return {"cursor": 1}

    def train_dataloader(self):
        return torch.utils.data.DataLoader(lightning_run.Numbers(8), batch_size=2)


class Edits(lightning_run.Net):
    def __init__(self, width=8):
        super().__init__()
        self.save_hyperparameters()
        self.keys, self.loaded = set(), None

    def on_save_checkpoint(self, checkpoint):
        self.keys.add((*sorted(checkpoint), *sorted(checkpoint["loops"])))
        checkpoint["hyper_parameters"]["width"] = self.global_step
        checkpoint["state_dict"]["average"] = torch.tensor(float(self.global_step))

    def on_load_checkpoint(self, checkpoint):
        self.loaded = (
            checkpoint["hyper_parameters"]["width"],
            checkpoint["state_dict"].pop("average").item(),
        )


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:::lightning", "ignore:::torch")
def test_lightnings_hooks_see_every_key_and_get_their_edits_back(directory, tmp_path):
    from unbroken.integrations.lightning import UnbrokenCallback

    def fit(steps):
        quiet = {
            "logger": False,
            "enable_progress_bar": False,
            "enable_model_summary": False,
            "enable_checkpointing": False,
        }
        trainer = pl.Trainer(
            accelerator="cpu",
            max_steps=steps,
            limit_val_batches=0,
            callbacks=[UnbrokenCallback(directory)],
            **quiet,
        )
        trainer.fit(Edits(), datamodule=Data())
        return trainer

    first, second = fit(4), fit(8)
    at_snapshots = set(first.lightning_module.keys)
    first.save_checkpoint(tmp_path / "own.ckpt")
    assert first.lightning_module.keys == at_snapshots
    assert {"hyper_parameters", "datamodule_hyper_parameters", "Data", "callbacks"} < set(
        *at_snapshots
    )
    assert second.lightning_module.loaded == (4, 4.0)
