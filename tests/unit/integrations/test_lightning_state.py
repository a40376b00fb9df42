"""A snapshot asks Lightning's hooks for their state, and nothing else of a checkpoint."""

from unittest import mock

import lightning as L
import pytest
import torch

from unbroken.integrations.lightning import UnbrokenCallback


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
