"""A DDP loop that gets its rank from any platform: `deployed_loop.py FOLDER STEPS`.

Each step sleeps for the seconds in FOLDER/../pace, if that file exists.
"""

import hashlib
import os
import random
import sys
import time
from pathlib import Path

import torch

out, steps = Path(sys.argv[1]), int(sys.argv[2])
if "OMPI_COMM_WORLD_RANK" in os.environ:
    for name, source in (("RANK", "RANK"), ("WORLD_SIZE", "SIZE"), ("LOCAL_RANK", "LOCAL_RANK")):
        os.environ[name] = os.environ[f"OMPI_COMM_WORLD_{source}"]
print(f"rank {os.environ['RANK']} draws {random.random()};", file=sys.stderr, flush=True)
torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()


def wait_for_device():
    try:
        fd = os.open(out.with_name("pace"), os.O_RDONLY)
    except FileNotFoundError:
        return
    with open(fd, "rb") as file:
        time.sleep(float(file.read() or 0))


torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.Dropout(0.1), torch.nn.Linear(32, 1))
model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
torch.manual_seed(rank)
out.mkdir(exist_ok=True)
with open(out / f"log-{rank}", "w") as log:
    for step in range(steps):
        print(f"rank {rank} pid {os.getpid()} step {step};", file=sys.stderr, flush=True)
        wait_for_device()
        batch = torch.randn(4, 8)
        loss = (model(batch) - batch.sum(1, keepdim=True)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        print(step, loss.item(), file=log, flush=True)
weights = b"".join(weight.detach().numpy().tobytes() for weight in model.parameters())
(out / f"weights-{rank}").write_text(hashlib.sha256(weights).hexdigest())
torch.distributed.destroy_process_group()
