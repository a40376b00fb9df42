"""Make a Lightning Trainer resumable with one callback.

    python examples/train_lightning.py runs/pl
    unbroken run --nproc-per-node 2 examples/train_lightning.py runs/pl

Check the result with `unbroken certify runs/pl`.
"""

import os
import sys

import torch
from lightning.pytorch import LightningModule, Trainer, seed_everything
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from unbroken.integrations.lightning import UnbrokenCallback


class Counter(LightningModule):
    """Predicts the next token of a sequence from the two before it."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(
            nn.Embedding(61, 16),
            nn.Flatten(-2),
            nn.Linear(32, 64),
            nn.GELU(),
            nn.Dropout(0.1),
            nn.Linear(64, 61),
        )

    def loss(self, tokens: torch.Tensor) -> torch.Tensor:
        pairs = tokens.unfold(1, 2, 1)[:, :-1]
        return nn.functional.cross_entropy(self.body(pairs).flatten(0, 1), tokens[:, 2:].flatten())

    def training_step(self, batch: list[torch.Tensor], batch_idx: int) -> torch.Tensor:
        loss = self.loss(batch[0])
        self.log("loss", loss, on_step=True, on_epoch=True, sync_dist=True, prog_bar=True)
        return loss

    def validation_step(self, batch: list[torch.Tensor], batch_idx: int) -> None:
        self.log("val_loss", self.loss(batch[0]), sync_dist=True, prog_bar=True)

    def configure_optimizers(self) -> dict:
        optimizer = torch.optim.AdamW(self.parameters(), lr=3e-3)
        return {
            "optimizer": optimizer,
            "lr_scheduler": torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=3),
        }


def sentences(num: int) -> TensorDataset:
    """Sequences of 16 tokens that count upwards in steps of 1 to 4 from anywhere, modulo 61."""
    rng = torch.Generator().manual_seed(1)
    start, pace = (
        torch.randint(61, (num, 1), generator=rng),
        torch.randint(1, 5, (num, 1), generator=rng),
    )
    return TensorDataset((start + pace * torch.arange(16)) % 61)


seed_everything(7)
trainer = Trainer(
    max_epochs=3,
    accumulate_grad_batches=2,
    accelerator="auto",
    devices=int(os.environ.get("LOCAL_WORLD_SIZE", "1")),
    num_nodes=int(os.environ.get("GROUP_WORLD_SIZE", "1")),
    logger=False,
    enable_checkpointing=False,  # optional: unbroken saves everything that a resume needs
    callbacks=[UnbrokenCallback(sys.argv[1], lose_at_most="5 steps")],
)
trainer.fit(
    Counter(),
    DataLoader(sentences(100), batch_size=4, shuffle=True),
    DataLoader(sentences(16), batch_size=8),
)
