"""A snapshot asks Lightning's hooks for their state, and nothing else of a checkpoint."""

from unittest import mock

import lightning as L
import pytest
import torch

import unbroken
from unbroken.integrations.lightning import UnbrokenCallback

COUNTS = "/loader/validation_counts"
"""A stored key, which later releases must still read."""


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("gather", ["lightning_module_state_dict", "optimizer_state"])
def test_a_snapshot_gathers_nothing(directory, gather):
    """Under FSDP, these methods of the strategy collect the whole state from all ranks."""
    asked = []

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = torch.nn.Linear(4, 1)

        def training_step(self, batch):
            return self.net(batch).sum()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

        def on_save_checkpoint(self, checkpoint):
            asked.append("note" in checkpoint)
            checkpoint["note"] = self.global_step

    trainer = L.Trainer(
        accelerator="cpu",
        max_steps=2,
        callbacks=[UnbrokenCallback(directory)],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    with mock.patch.object(type(trainer.strategy), gather) as gathering:
        trainer.fit(Module(), torch.utils.data.DataLoader(torch.ones(2, 4)))
    gathering.assert_not_called()
    assert asked and not any(asked), "the hook is called once for each snapshot"


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "options", [{}, {"check_val_every_n_epoch": 2}, {"reload_dataloaders_every_n_epochs": 2}]
)
def test_validation_batches_are_logged_at_the_same_steps_after_a_resume(directory, options):
    """Lightning numbers them with a counter of its own, which no checkpoint of its own holds."""

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = torch.nn.Linear(4, 1)

        def training_step(self, batch):
            return self.net(batch).sum()

        def validation_step(self, batch):
            self.log("score", 1.0, on_step=True, on_epoch=False)

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    def logged_steps(epochs, callbacks):
        torch.manual_seed(0)
        logger = L.pytorch.loggers.logger.DummyLogger()
        logger.log_metrics = mock.Mock()
        trainer = L.Trainer(
            accelerator="cpu",
            max_epochs=epochs,
            callbacks=callbacks,
            logger=logger,
            enable_checkpointing=False,
            enable_progress_bar=False,
            **options,
        )
        trainer.fit(Module(), *(torch.utils.data.DataLoader(torch.ones(2, 4)) for _ in range(2)))
        return [call.kwargs["step"] for call in logger.log_metrics.call_args_list]

    first = logged_steps(3, [UnbrokenCallback(directory)])
    stored = [one["name"] for one in unbroken.open(directory).variables()]
    assert any(name.startswith(COUNTS) for name in stored)
    second = logged_steps(6, [UnbrokenCallback(directory)])
    assert first and first + second == logged_steps(6, [])
