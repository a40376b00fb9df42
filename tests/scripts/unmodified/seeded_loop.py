"""Train with the seed in the first argument. The second is what goes wrong in step 5."""

import os
import sys
import time
from pathlib import Path

import torch

seed, fault = (*sys.argv[1:], "")[:2]
torch.manual_seed(int(seed))
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters())
for step in range(8):
    loss = model(torch.randn(4, 4)).square().mean()
    if step == 5 and fault == "error":
        raise ValueError("this setting does not work")
    if step == 5 and fault == "wait":
        Path(f"waits-{seed}-{os.getpid()}").touch()
        while not os.path.exists("go"):
            time.sleep(0.05)
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    print("step", step, flush=True)
Path(f"weights-{seed}").write_text(str(model.weight.tolist()))
