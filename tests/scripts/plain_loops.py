"""Plain PyTorch loops.

With `directory=None` they run without unbroken. As a script: `NAME FOLDER` compares both ways.
"""

from __future__ import annotations

import contextlib
import random
import sys

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset

import unbroken


class Killed(Exception):
    pass


class Augmented(Dataset):
    """Draws from every global generator and from one of its own."""

    def __init__(self):
        self.rng = np.random.default_rng(3)

    def __len__(self):
        return 14

    def __getitem__(self, index):
        return torch.randn(
            4
        ) + random.random() + np.random.rand() + self.rng.random() + index / 7, index % 2


class Stream(IterableDataset):
    def __iter__(self):
        return ((torch.arange(4.0).add(index).sin(), index % 2) for index in range(14))


def seed():
    for one in (random.seed, np.random.seed, torch.manual_seed):
        one(0)


def bits(model):
    return {name: tensor.numpy().tobytes() for name, tensor in model.state_dict().items()}


def epochs(
    directory,
    make_loader=lambda: DataLoader(Augmented(), 2, shuffle=True),
    *,
    kill_at=0,
    num=3,
    accumulation=1,
    stop_after=None,
):
    """Raises Killed at the `kill_at`-th point, of which an epoch has nine."""
    seed()
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.3), nn.Linear(8, 2))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    loader, points = make_loader(), iter(range(1, 1000))

    def point():
        if next(points) == kill_at:
            raise Killed

    run = directory and unbroken.follow(
        directory,
        model=model,
        optimizer=optimizer,
        scheduler=scheduler,
        loader=loader,
        lose_at_most="1 step",
    )
    torch.rand(1)
    for epoch in run.epochs(num) if run else range(num):
        model.train()
        optimizer.param_groups[0]["weight_decay"] *= 2
        point()
        for index, (x, y) in enumerate(run.batches() if run else loader):
            loss = nn.functional.cross_entropy(model(x), y)
            loss.backward()
            if ((run.batch_index if run else index) + 1) % accumulation == 0:
                optimizer.step()
                optimizer.zero_grad()
            if run:
                run.step(loss)
            point()
        scheduler.step()
        model.eval()(torch.rand(2, 4))
        point()
        if epoch == stop_after:
            break
    if run:
        run.close()
    return bits(model)


def ddp(directory):
    """`get_batch()` with accumulation and clipping, in several buckets."""
    seed()
    layers = nn.Sequential(
        nn.Linear(16, 300),
        nn.BatchNorm1d(300),
        nn.Dropout(0.1),
        nn.Linear(300, 50),
        nn.Tanh(),
        nn.Linear(50, 1),
    )
    model = nn.parallel.DistributedDataParallel(layers, bucket_cap_mb=0.02)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    torch.manual_seed(dist.get_rank())
    run = directory and unbroken.follow(
        directory, model=model, optimizer=optimizer, lose_at_most="2 steps"
    )
    for step in run.steps(100) if run else range(100):
        optimizer.param_groups[0]["lr"] = 0.01 / (1 + step)
        for micro in range(2):
            x = torch.randn(4, 16)
            with contextlib.nullcontext() if micro else model.no_sync():
                loss = (model(x) - x[:, :1]).square().mean()
                loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        if run:
            run.step(loss)
        if step == 10:
            break
    return bits(model)


if __name__ == "__main__":
    loop = {"epochs": epochs, "ddp": ddp}[sys.argv[1]]
    dist.init_process_group("gloo")
    is_same = loop(sys.argv[2]) == loop(None)
    if dist.get_rank() == 0:
        print("same bits" if is_same else "DIFFERENT")
    dist.destroy_process_group()
