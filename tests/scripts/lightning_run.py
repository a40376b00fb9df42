"""A Lightning Trainer over a tiny model with dropout, kept by the callback; as a script, the
example.
"""

from __future__ import annotations

import json
import logging
import os
import runpy
import signal
import sys
import warnings
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from torch.utils.data import DataLoader, Dataset

from tests.rigs.paths import ROOT

for _name in ("lightning", "lightning.pytorch", "lightning.fabric"):
    logging.getLogger(_name).setLevel(logging.ERROR)

EXAMPLE = ROOT / "examples" / "train_lightning.py"
EPOCHS = 3
NUM = 22
BATCH = 2
ACCUMULATION = 2


class Numbers(Dataset[tuple[torch.Tensor, torch.Tensor]]):
    """Sample i begins with i, so that no two are alike; with `noise` the rest is drawn from the
    process's streams.
    """

    def __init__(self, num: int, noise: bool = False) -> None:
        self.num, self.noise = num, noise

    def __len__(self) -> int:
        return self.num

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        x = torch.full((4,), index / 10)
        if self.noise:
            x[1:] += torch.rand(3)
        return x, x[:1].sin()


class Net(LightningModule):
    """Dropout draws, a mean over the pass is logged, a schedule follows it."""

    def __init__(self) -> None:
        super().__init__()
        self.body = torch.nn.Sequential(
            torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1)
        )
        self.seen: list[int] = []

    def loss(self, batch: Any) -> torch.Tensor:
        return torch.nn.functional.mse_loss(self.body(batch[0]), batch[1])

    def on_train_epoch_start(self) -> None:
        self.in_pass: list[float] = []  # as many scripts do: a start in mid-pass must find it

    def training_step(self, batch: Any, batch_idx: int) -> torch.Tensor:
        loss = self.loss(batch)
        self.in_pass.append(loss.item())
        self.seen += [round(float(x) * 10) for x in batch[0][:, 0]]
        self.log("loss", loss, on_step=True, on_epoch=True, sync_dist=True)
        return loss

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.log("val_loss", self.loss(batch) + 0.01 * torch.rand(()), sync_dist=True)

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.AdamW(self.parameters(), lr=1e-2)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
        return {
            "optimizer": optimizer,
            "lr_scheduler": {"scheduler": plateau, "monitor": "loss_epoch"},
        }


def weights(model: torch.nn.Module) -> bytes:
    """All parameters, as bytes."""
    return b"".join(
        value.detach().contiguous().numpy().tobytes() for value in model.state_dict().values()
    )


class Breaks(Callback):
    """Ends training by an error, or by a signal, when this many batches are done and the next has
    begun.
    """

    def __init__(self, after: int, number: int = 0) -> None:
        self.after, self.number = after, number

    def on_train_batch_start(
        self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int
    ) -> None:
        if trainer.fit_loop.total_batch_idx == self.after:
            if self.number:
                signal.raise_signal(self.number)
            else:
                raise ArithmeticError("broken on purpose")


def fit(
    *callbacks: Callback,
    net: type[Net] = Net,
    data: Any = None,
    loader: dict[str, Any] | None = None,
    resume_from: Path | None = None,
    **arguments: Any,
) -> Trainer:
    """The script that somebody has: nothing in it knows of unbroken but the callback."""
    seed_everything(3, verbose=False)
    given: dict[str, Any] = {
        "max_epochs": EPOCHS,
        "accumulate_grad_batches": ACCUMULATION,
        "accelerator": "cpu",
        "devices": 1,
        "val_check_interval": 4,
        "log_every_n_steps": 1,
        "logger": False,
        "enable_checkpointing": False,
        "enable_progress_bar": False,
        "enable_model_summary": False,
    } | arguments
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", module="lightning|torch")
        trainer = Trainer(callbacks=list(callbacks), **given)
        if not isinstance(data, dict) and "train_dataloader" not in vars(net):
            data = DataLoader(
                data or Numbers(NUM), **({"batch_size": BATCH, "shuffle": True} | (loader or {}))
            )
        trainer.fit(net(), data, DataLoader(Numbers(4), batch_size=2), ckpt_path=resume_from)
    return trainer


def train(
    directory: Path, *callbacks: Callback, keep: dict[str, Any] | None = None, **arguments: Any
) -> Trainer:
    """Train to the end, kept in `directory`."""
    from unbroken.integrations.lightning import UnbrokenCallback

    return fit(
        UnbrokenCallback(directory, **({"lose_at_most": "2 steps"} | (keep or {}))),
        *callbacks,
        **arguments,
    )


def job(folder: Path) -> None:
    """The example, struck, and then once more, left alone, in one process."""
    for name in ("hit", "whole"):
        sys.argv = [str(EXAMPLE), str(folder / name)]
        trainer = runpy.run_path(str(EXAMPLE))["trainer"]
        if trainer.is_global_zero:
            (folder / f"{name}.json").write_text(
                json.dumps({key: float(value) for key, value in trainer.callback_metrics.items()})
            )
        os.environ.pop("UNBROKEN_FAULTS", None)


if __name__ == "__main__":
    job(Path(sys.argv[1]))
