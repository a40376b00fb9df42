"""Holds a value that is valid only in its process, where no rule can tell: `object` or `number`."""

import argparse
import os
from pathlib import Path

import torch
from sitecustomize import reach

parser = argparse.ArgumentParser()
parser.add_argument("kind")
parser.add_argument("--resume")
args = parser.parse_args()


class Lease:
    def __init__(self):
        self.owner = -os.getpid()


torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
first = 0
if args.resume:
    first, weights = torch.load(args.resume)
    model.load_state_dict(weights)
for epoch in range(first, 3):
    torch.manual_seed(epoch)
    lease, owner = Lease(), -os.getpid()
    for step in range(6):
        if (lease.owner if args.kind == "object" else owner) != -os.getpid():
            raise RuntimeError("the lease belongs to another process")
        optimizer.zero_grad()
        model(torch.randn(2, 4)).square().mean().backward()
        optimizer.step()
        reach("step", 6 * epoch + step + 1)
    torch.save([epoch + 1, model.state_dict()], "last.pt")
Path("weights").write_text(str(model.weight.tolist()))
