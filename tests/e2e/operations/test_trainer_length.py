"""A run under a trainer records its length and its scheduler's job."""

import pytest
import torch

from unbroken.store.logs.ending import is_finished, last_events, planned_steps
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore")]

ROWS = [{"x": torch.full((2,), float(index))} for index in range(10)]


def recorded(folder):
    repository = Repository.open(DiskTier(str(folder)))
    return last_events(repository.tier, "main", repository.log.state.generations)


@pytest.mark.parametrize(("stop_at", "last"), [(None, 6), (2, 2)])
def test_the_hugging_face_trainer(tmp_path, monkeypatch, stop_at, last):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from unbroken.integrations.huggingface import UnbrokenCallback

    class Model(torch.nn.Linear):
        def forward(self, x):
            return {"loss": super().forward(x).sum()}

    class EarlyStop(TrainerCallback):
        def on_step_end(self, args, state, control, **given):
            control.should_training_stop |= state.global_step == stop_at

    monkeypatch.setenv("SLURM_JOB_ID", "4711")
    options = {
        "num_train_epochs": 2,
        "per_device_train_batch_size": 4,
        "save_strategy": "no",
        "report_to": [],
        "use_cpu": True,
    }
    callbacks = [EarlyStop(), UnbrokenCallback(tmp_path / "run")]
    Trainer(
        Model(2, 1),
        TrainingArguments(str(tmp_path / "out"), **options),
        train_dataset=ROWS,
        callbacks=callbacks,
    ).train()
    events = recorded(tmp_path / "run")
    assert (planned_steps(events), events["closed"].step, is_finished(events)) == (6, last, True)
    assert events["start"].facts["job_id"] == "4711"


@pytest.mark.parametrize(
    ("options", "steps"),
    [
        ({"max_steps": 7}, 7),
        ({"max_epochs": 2, "accumulate_grad_batches": 2, "limit_train_batches": 3}, 4),
    ],
)
def test_lightning(tmp_path, options, steps):
    import lightning

    from unbroken.integrations.lightning import UnbrokenCallback

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(2, 1)

        def training_step(self, batch):
            return self.layer(batch["x"]).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    trainer = lightning.Trainer(
        logger=False,
        enable_checkpointing=False,
        callbacks=[UnbrokenCallback(tmp_path / "run")],
        **options,
    )
    trainer.fit(Model(), torch.utils.data.DataLoader(ROWS, batch_size=2))
    events = recorded(tmp_path / "run")
    assert planned_steps(events) == events["closed"].step == steps
