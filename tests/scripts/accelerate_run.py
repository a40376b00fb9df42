"""A loop on Accelerate, kept; as a script: `python -m tests.scripts.accelerate_run FOLDER`."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator
from torch import nn
from torch.utils.data import DataLoader, Dataset

from unbroken.integrations.accelerate import AcceleratedRun, follow

NUM = 22
EPOCHS = 3


class Noisy(Dataset[tuple[torch.Tensor, torch.Tensor, torch.Tensor]]):
    """Features that are drawn anew each time from the process's own streams, labels, and the
    sample's number.
    """

    def __len__(self) -> int:
        return NUM

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        base = torch.randn(4, generator=torch.Generator().manual_seed(index))
        return base + 0.1 * torch.randn(4), torch.tensor(index % 2), torch.tensor(index)


def train(
    directory: Path, *, fail_after: int = 0, epochs: int = EPOCHS, **options: Any
) -> tuple[AcceleratedRun, list[tuple[int, int]]]:
    """Train to the end; the run, and (update, sample) of all that this process has computed."""
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    torch.manual_seed(5)
    model: nn.Module = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.2), nn.Linear(8, 2))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 4)
    loader = DataLoader(Noisy(), batch_size=2, shuffle=True)
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    given = {"lose_at_most": "2 steps"} | options
    run = follow(
        directory,
        accelerator,
        model=model,
        optimizer=optimizer,
        scheduler=scheduler,
        loader=loader,
        **given,
    )
    seen = []
    for _ in run.epochs(epochs):
        optimizer.param_groups[0]["weight_decay"] *= 2  # must take effect once per epoch
        for x, y, number in run.batches():
            with accelerator.accumulate(model):
                loss = nn.functional.cross_entropy(model(x), y)
                accelerator.backward(loss)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            seen += [(run.completed + 1, int(one)) for one in number]
            if run.step(loss) and run.completed == fail_after:
                raise ArithmeticError("broken on purpose")
        torch.rand(2)  # what an evaluation may draw
    return run, seen


if __name__ == "__main__":
    folder = Path(sys.argv[1])
    train(folder / "hit")
    del os.environ["UNBROKEN_FAULTS"]
    train(folder / "whole")
