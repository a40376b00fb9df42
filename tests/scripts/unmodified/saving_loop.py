"""A loop without a trainer that saves every 4 of 12 steps: `saving_loop.py FORMAT [resume]`.

Step 10 is killed once.
"""

import os
import signal
import sys
from pathlib import Path

import safetensors.torch
import torch


def save_renamed(state, path):
    torch.save(state, "partial")
    os.replace("partial", path)


save, load = {
    "torch": (torch.save, torch.load),
    "renamed": (save_renamed, torch.load),
    "safetensors": (safetensors.torch.save_file, safetensors.torch.load_file),
    "nothing": (lambda *_: None, None),
}[sys.argv[1]]
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
first = int(load("saved")["step"]) if sys.argv[2:] == ["resume"] and Path("saved").exists() else 0
for step in range(first + 1, 13):
    model(torch.ones(2)).backward()
    optimizer.step()
    if step % 4 == 0:
        save({"step": torch.tensor(step)}, "saved")
        print("saved", step, flush=True)
    if step == 10 and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
