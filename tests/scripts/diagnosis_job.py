"""A small job that suffers the faults that FOLDER/plan.json lists. See `tests.rigs.diagnosis`.

Each start of the job has one fault, a few steps in. The rank that has it writes the line at which
it happens to FOLDER/struck/NUMBER. With the stacks "trainer", "loops" and "not found" the script
knows nothing of unbroken, and needs `--attach`.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler

FOLDER = Path(sys.argv[1])
PLAN = json.loads((FOLDER / "plan.json").read_text())
# By its path, a restart would find the folder as it was at first.
NUMBER = len(os.listdir(os.open(FOLDER / "struck", os.O_RDONLY)))
FOREVER_S = 1e6
BATCH = 2
DDP_TIMEOUT = timedelta(seconds=15)


def steps_done() -> int:
    """Count the steps of this process, under a computed name, which no restart restores."""
    return int(os.environ.get("steps_done".upper(), "0"))


def is_due(kind: str) -> bool:
    """Return True if the next line is to suffer this start's fault."""
    mark = FOLDER / "struck" / str(NUMBER)
    if (
        steps_done() < PLAN["calm_steps"]
        or PLAN["faults"][NUMBER : NUMBER + 1] != [[kind, dist.get_rank()]]
        or mark.exists()
    ):
        return False
    mark.write_text(str(sys._getframe(1).f_lineno + 1))
    return True


class Samples(Dataset[dict[str, torch.Tensor]]):
    def __len__(self) -> int:
        return int(PLAN["steps"] * BATCH * dist.get_world_size())

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        if is_due("loader"):
            time.sleep(FOREVER_S)  # the hang that the launcher must name
        if is_due("bad sample"):
            raise KeyError("dog")
        return {"x": torch.full((8,), float(index % 7))}


def watch_gradient(gradient: torch.Tensor) -> None:
    if is_due("backward"):
        time.sleep(FOREVER_S)  # the hang that the launcher must name


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = nn.Linear(8, 12), nn.Linear(12, 12)

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        hidden = self.first(x).tanh()
        hidden.register_hook(watch_gradient)
        if is_due("forward"):
            time.sleep(FOREVER_S)  # the hang that the launcher must name
        if is_due("frozen"):
            os.kill(os.getpid(), signal.SIGSTOP)
        if is_due("exception"):
            raise RuntimeError("the model is unwell")
        return {"loss": self.second(hidden).square().mean()}


def after_update(device: torch.device) -> None:
    """Average a metric, as scripts do."""
    if is_due("extra collective"):
        dist.barrier()
    if not is_due("missing collective"):
        dist.all_reduce(torch.zeros(32, device=device))
    size = 48 if is_due("larger collective") else 24 if is_due("smaller collective") else 36
    dist.all_reduce(torch.zeros(size, device=device))


def log() -> None:
    if is_due("logging"):
        time.sleep(FOREVER_S)  # the hang that the launcher must name
    os.environ["steps_done".upper()] = str(steps_done() + 1)


def follow(device: torch.device) -> None:
    from torch.distributed.fsdp import fully_shard

    import unbroken

    dist.init_process_group(dist.get_default_backend_for_device(device))
    model: Any = Model().to(device)
    if PLAN["stack"] == "fsdp2":
        mesh = dist.init_device_mesh(device.type, (dist.get_world_size(),))
        for module in (model.first, model.second, model):
            fully_shard(module, mesh=mesh)
    else:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader = DataLoader(Samples(), BATCH, sampler=DistributedSampler(Samples()))
    run = unbroken.follow(FOLDER / "run", model=model, optimizer=optimizer, loader=loader)
    for batch in run.batches():
        optimizer.zero_grad()
        loss = model(batch["x"].to(device))["loss"]
        loss.backward()
        optimizer.step()
        after_update(device)
        run.step(loss)
        log()
    dist.destroy_process_group()


def plain_loop() -> None:
    """Only DDP's group has a short timeout, because a start may be slow."""
    dist.init_process_group("gloo")
    model: Any = Model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    dist.barrier()
    group = dist.new_group(timeout=DDP_TIMEOUT)
    model = nn.parallel.DistributedDataParallel(model, process_group=group)
    for batch in DataLoader(Samples(), BATCH, sampler=DistributedSampler(Samples())):
        optimizer.zero_grad()
        loss = model(batch["x"])["loss"]
        loss.backward()
        optimizer.step()
        log()
    dist.destroy_process_group()


def use_trainer() -> None:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Events(TrainerCallback):
        def on_optimizer_step(self, args: Any, *_: Any, **__: Any) -> None:
            after_update(args.device)

        def on_log(self, *_: Any, **__: Any) -> None:
            log()

    settings: dict[str, Any] = {
        "save_strategy": "no",
        "logging_steps": 1,
        "report_to": [],
        "disable_tqdm": True,
        "use_cpu": True,
    }
    arguments = TrainingArguments(
        str(FOLDER / "out"),
        per_device_train_batch_size=BATCH,
        num_train_epochs=1,
        ddp_backend="gloo",
        **settings,
    )
    Trainer(Model(), arguments, train_dataset=Samples(), callbacks=[Events()]).train()


if __name__ == "__main__":
    torch.manual_seed(0)
    if PLAN["stack"] == "trainer":
        use_trainer()
    elif PLAN["stack"] in ("loops", "not found"):
        plain_loop()
    else:
        follow(torch.device("cpu"))
