"""A run with a frozen layer and a frozen moving average: `python -m tests.scripts.teacher_run
FOLDER [FREE_MEMORY_BYTES]`.
"""

from __future__ import annotations

import sys

import torch
from torch import nn
from torch.utils.data import TensorDataset

import unbroken
from unbroken.training.snapshots import slot_planning

if __name__ == "__main__":
    if sys.argv[2:]:
        slot_planning.available_memory_bytes = lambda: int(sys.argv[2])
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(128, 128) for _ in range(4)))
    model[:2].requires_grad_(False)
    data = unbroken.Batches(TensorDataset(torch.randn(64, 128)), global_batch=6)
    optimizer = torch.optim.AdamW(model[2:].parameters())
    run = unbroken.Run(
        sys.argv[1],
        model=model,
        optimizer=optimizer,
        data=data,
        units=3,
        lose_at_most="1 steps",
        total_steps=6,
    )
    for batch in run:
        for micro in batch:
            micro.backward(model(micro.data[0]).square().mean())
        run.step()
        model[1].weight.data.lerp_(model[2].weight.data, 0.1)
