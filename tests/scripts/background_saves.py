"""Step 4 saves in the background, and both that save and step 8 wait for the file `go`.

Usage: background_saves.py dcp|thread. Each rank writes its pid to `waiting-RANK` at step 8.
"""

import os
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

RANK = int(os.environ.get("RANK", 0))


def wait_for_go():
    while not os.path.exists("go"):
        time.sleep(0.02)


class SlowWriter(dcp.FileSystemWriter):
    def write_data(self, plan, planner):
        wait_for_go()
        return super().write_data(plan, planner)


def save_slowly(state, path):
    wait_for_go()
    time.sleep(5)  # slow storage, and longer than the rest of a stop takes
    torch.save(state, path)


torch.manual_seed(0)
model = torch.nn.Linear(4, 2)
if int(os.environ.get("WORLD_SIZE", 1)) > 1:
    dist.init_process_group("gloo")
    saving_group = dist.new_group(backend="gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
pending = None
for step in range(1, 13):
    if step == 8:
        Path(f"pid-{RANK}").write_text(str(os.getpid()))
        os.replace(f"pid-{RANK}", f"waiting-{RANK}")
        wait_for_go()
    time.sleep(0.1)  # the device's work, which pays for snapshots
    model(torch.ones(4) * step).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 4 and sys.argv[1] == "dcp":
        pending = dcp.async_save(
            model.state_dict(), storage_writer=SlowWriter("step-4"), process_group=saving_group
        )
    elif step == 4 and RANK == 0:
        arguments = (next(model.parameters()).detach().clone(), "step-4.pt")
        threading.Thread(target=save_slowly, args=arguments, name="saver", daemon=True).start()
if pending is not None:
    pending.result()
for thread in threading.enumerate():
    if thread.name == "saver":
        thread.join()
