"""The ranks have different numbers of batches, as in PyTorch's tutorial on `Join`."""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
from common import reach
from torch.distributed.algorithms.join import Join

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
batches = list(torch.randn(10 + 2 * rank, 2) + rank)


def update(batch):
    optimizer.zero_grad()
    model(batch).square().sum().backward()
    optimizer.step()
    reach(int(optimizer.state[model.module.bias]["step"]))


def train():
    for batch in batches:
        update(batch)


if sys.argv[1] == "around the loop":
    with Join([model]):
        for batch in batches:
            update(batch)
elif sys.argv[1] == "around a range":
    with model.join():
        for index in range(len(batches)):
            update(batches[index])
elif sys.argv[1] == "around a break":
    with Join([model]):
        for index in range(100):
            update(batches[index])
            if index + 1 == len(batches):
                break
elif sys.argv[1] == "in each epoch":
    for _ in range(2):
        with Join([model]):
            train()
else:
    with Join([model]):
        train()
Path(f"out-{rank}").write_text(str([one.tolist() for one in model.parameters()]))
dist.destroy_process_group()
