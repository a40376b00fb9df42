"""A program as people write them: it has a module and a settings file, refuses its own folder,
resumes by itself and keeps logs.

Argument: "spawn" to start three ranks by itself. The test copies it into a folder with `recipe.py`
and `settings.json`.
"""

import json
import logging
import os
import random
import sys
import time
from datetime import datetime
from pathlib import Path

import numpy as np
import recipe
import torch
import torch.distributed as dist

STEPS = 24


def tell_test(name, *values):
    with open(name, "ab") as file:
        file.write(f"{' '.join(map(str, values))}\n".encode())


def train(rank, world_size, address):
    dist.init_process_group("gloo", init_method=address, rank=rank, world_size=world_size)
    tell_test(
        "draws",
        rank,
        random.random(),
        np.random.default_rng().random(),
        torch.rand(()).item(),
        hash("text"),
    )
    if rank == 0:
        if os.path.exists("out"):
            return
        os.makedirs(f"out/{datetime.now():%H%M%S}")
        logging.basicConfig(filename="out/train.log", filemode="w", level=logging.INFO)
    dist.barrier()
    (folder,) = (path for path in Path("out").iterdir() if path.is_dir())

    torch.manual_seed(rank)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    optimizer = torch.optim.AdamW(
        model.parameters(), **json.loads(Path("settings.json").read_text())
    )
    assert not list(folder.glob("*.pt")), "this is where it would resume by itself"
    logging.info("begun")
    for step in range(STEPS):
        loss = recipe.loss(model(torch.randn(4, 4)))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        logging.info("%d %r", step, loss.item())
        with open("out/all-ranks", "a") as file:
            print(step, rank, loss.item(), file=file)
        if rank == 0 and step % 5 == 0:
            torch.save(model.state_dict(), folder / f"{step}.pt")
        tell_test("progress", step, os.getpid())
        time.sleep(float(os.environ.get("STEP_S", "0")))
    logging.info("%s", model.module.weight.tolist())
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    if sys.argv[1:] == ["spawn"]:
        torch.multiprocessing.spawn(train, (3, f"file://{os.getcwd()}/store-{os.getpid()}"), 3)
    elif "RANK" in os.environ:
        train(int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), "env://")
    else:
        train(0, 1, f"file://{os.getcwd()}/store-{os.getpid()}")
