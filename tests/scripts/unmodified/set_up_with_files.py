"""A DDP loop whose set-up writes files and waits for its peers."""

import datetime
import os
import sqlite3
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

folder, mode = Path(sys.argv[1]), sys.argv[2]
dist.init_process_group("gloo")
rank = dist.get_rank()
log = open(folder / f"log-{rank}.txt", "w")  # noqa: SIM115
print("step,loss", file=log)
if mode == "tracker":
    impatient = dist.new_group(timeout=datetime.timedelta(seconds=15))
    if rank == 0:
        (folder / f"tracker-{os.getpid()}").touch()
    dist.barrier(impatient)
settings = folder / "out" / "config.json"
if rank == 0:
    settings.parent.mkdir()
    settings.write_text("2")
dist.barrier()
scale = int(settings.read_text()) if settings.exists() else 1
if mode == "table":
    sqlite3.connect(folder / f"{rank}.db").executescript(
        f"drop table if exists owner; create table owner as select {os.getpid()}"
    )
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(
    torch.nn.Sequential(torch.nn.Linear(9, 9), torch.nn.Dropout())
)
optimizer = torch.optim.AdamW(model.parameters())
for step in range(12):
    loss = model(torch.randn(4, 9) + scale * rank).square().mean()
    while step in (4, 8) and (folder / f"hold-{step}").exists():
        time.sleep(0.1)
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    print(step, loss.item(), file=log, flush=True)
print(os.getpid(), os.nice(0), os.sched_getscheduler(0), file=open(folder / f"last-{rank}", "w"))  # noqa: SIM115
