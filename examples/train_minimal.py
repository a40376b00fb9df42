"""Classify two spirals with `unbroken.Run`.

The final weights do not depend on kills or on the number of ranks.

    python examples/train_minimal.py runs/one
    unbroken run --nproc-per-node 3 examples/train_minimal.py runs/three
    unbroken certify runs/three --against runs/one

It also runs under torchrun.
"""

import os
import sys

import torch
from torch import nn
from torch.utils.data import TensorDataset

import unbroken


def spirals(num: int) -> TensorDataset:
    """Two interleaved spirals with noise: points [num, 2] and classes [num]."""
    rng = torch.Generator().manual_seed(1)
    side = torch.arange(num) % 2
    angle = torch.rand(num, generator=rng) * 2 * torch.pi
    points = torch.stack([angle.cos(), angle.sin()], dim=1) * (angle * (1 - 2 * side))[:, None] / 2
    return TensorDataset(points + 0.02 * torch.randn(num, 2, generator=rng), side)


torch.manual_seed(0)
model = nn.Sequential(
    nn.Linear(2, 64), nn.GELU(), nn.Dropout(0.1), nn.Linear(64, 64), nn.GELU(), nn.Linear(64, 2)
)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=60)

run = unbroken.Run(
    sys.argv[1],
    model=model,
    optimizer=optimizer,
    scheduler=scheduler,
    data=unbroken.Batches(spirals(4096), global_batch=64, seed=7),
    lose_at_most="5 steps",
    total_steps=60,
    units=4,
)
is_main = os.environ.get("RANK", "0") == "0"
for batch in run:
    for micro in batch:
        micro.backward(nn.functional.cross_entropy(model(micro.x), micro.y))
    run.step(clip_grad_norm=1.0)
    if is_main and run.completed % 10 == 0:
        print(f"step {run.completed} loss {run.loss:.4f}", flush=True)

if is_main:
    points, labels = spirals(4096).tensors
    print(f"training accuracy {(model.eval()(points).argmax(1) == labels).float().mean():.1%}")
