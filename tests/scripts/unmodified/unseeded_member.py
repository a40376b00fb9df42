"""Train one member of an ensemble, with its own random draw and its own output folder.

It obeys the files of `tuned.py`, with its argument in place of the seed.
"""

import sys
import uuid
from pathlib import Path

import torch
from tuned import hold, obey

name = sys.argv[1]
folder = Path(f"out-{uuid.uuid4().hex}")
folder.mkdir(exist_ok=True)
target = torch.rand(()).item()
hold(f"set-up-{name}")
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(8):
    obey(f"{name}-{step}")
    (model(torch.randn(8, 4)) - target).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
(folder / "result").write_text(f"{target} {name} {model.weight.tolist()}")
