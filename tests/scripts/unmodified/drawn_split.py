"""A loop with an unseeded split and an output folder that is named after the time.

`python drawn_split.py NAME STEPS WIDTH` writes its weights and test rows to `NAME.json`. A step
takes so many seconds longer as the file `slow-NAME` says.
"""

import contextlib
import json
import os
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, TensorDataset, random_split

name, steps, width = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
settings = json.loads(Path("settings.json").read_text())
out = Path(time.strftime(f"out-{name}-%H%M%S"))
out.mkdir(exist_ok=True)
inputs = torch.randn(2000, width, generator=torch.Generator().manual_seed(0))
train, test = random_split(TensorDataset(inputs), [0.8, 0.2])
model = torch.nn.Sequential(
    torch.nn.Linear(width, width), torch.nn.Tanh(), torch.nn.Linear(width, width)
)
optimizer = torch.optim.AdamW(model.parameters(), lr=settings["lr"])
step = 0
while step < steps:
    for (batch,) in DataLoader(train, 16, shuffle=True):
        loss = (model(batch) - batch.roll(1, 1)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        step += 1
        print(f"step {name} {step} pid {os.getpid()}", flush=True)
        with contextlib.suppress(OSError, ValueError):
            time.sleep(float(Path(f"slow-{name}").read_text()))
        if step == steps:
            break
result = {"out": out.name, "test": test.indices, "weights": model[2].bias.tolist()}
Path(f"{name}.json").write_text(json.dumps(result))
