"""A loop that ends in the way that its first argument names, and else writes `model.pt`."""

import os
import signal
import sys
import time
from pathlib import Path

import torch

ending, folder = sys.argv[1], Path(sys.argv[2])


def is_first_time():
    is_new = not (folder / "seen").exists()
    os.system(f"touch {folder}/seen")
    return is_new


if ending == "error in the set-up":
    raise ValueError(ending)
if ending == "restart exits with 0" and (folder / "seen").exists():
    sys.exit()
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(40):
    loss = model(torch.randn(8, 4)).square().mean()
    if step == 20 and ending == "error in a step":
        raise ValueError(ending)
    if step == 20 and ending == "killed each time":
        os.kill(os.getpid(), signal.SIGKILL)
    if step == 20 and ending in ("killed once", "restart exits with 0") and is_first_time():
        os.kill(os.getpid(), signal.SIGKILL)
    if step == 20 and ending.startswith("SIG") and is_first_time():
        name, _, target = ending.partition(" to the ")
        pid = os.getpid() if target == "worker" else int(os.environ["UNBROKEN_LAUNCHER_PID"])
        os.kill(pid, signal.Signals[name])
    if step >= 20 and (ending.startswith("SIG") or ending == "preempted"):
        is_first_time()
        time.sleep(0.5)  # so that the signal arrives during the training
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
if ending == "error after the training":
    raise ValueError(ending)
torch.save(model.state_dict(), folder / "model.pt")
