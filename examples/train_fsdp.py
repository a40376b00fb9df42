"""Train an FSDP2 model with `unbroken.Run`.

It resumes on another number of ranks with bit-identical results.

    unbroken run --nproc-per-node 4 examples/train_fsdp.py runs/fsdp
    python examples/train_fsdp.py runs/fsdp

Any number of ranks works. None is idle if it divides the number of units, here 12.
"""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import TensorDataset

import unbroken


def waves(num: int) -> TensorDataset:
    """Eight random numbers each, and the sine of their sum."""
    x = torch.randn(num, 8, generator=torch.Generator().manual_seed(1))
    return TensorDataset(x, x.sum(1, keepdim=True).sin())


if "RANK" not in os.environ:  # plain python: one rank
    os.environ |= {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
dist.init_process_group("gloo")
torch.manual_seed(0)
model = nn.Sequential(
    nn.Linear(8, 63),
    nn.GELU(),
    nn.LayerNorm(63),
    nn.Dropout(0.1),
    nn.Linear(63, 63),
    nn.GELU(),
    nn.Linear(63, 1),
)
for layer in (model[0], model[4], model):
    fully_shard(layer)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=60)

run = unbroken.Run(
    sys.argv[1],
    model=model,
    optimizer=optimizer,
    scheduler=scheduler,
    data=unbroken.Batches(waves(4096), global_batch=96, seed=7),
    lose_at_most="5 steps",
    total_steps=60,
    units=12,
)
is_main = os.environ.get("RANK", "0") == "0"
for batch in run:
    for micro in batch:
        micro.backward((model(micro.x) - micro.y).square().mean())
    run.step(clip_grad_norm=1.0)
    if is_main and run.completed % 10 == 0:
        print(f"step {run.completed} loss {run.loss:.4f}", flush=True)

if is_main:
    print(f"finished {run.completed} steps; checkpoints are in {sys.argv[1]}")
