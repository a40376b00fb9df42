"""A loop of the given kind whose rank 0 dies in step 7, once the test lets it."""

import os
import signal
import sys
import time
from pathlib import Path

import torch

import unbroken

folder, mode = Path(sys.argv[1]), sys.argv[2]


def log(name):
    with open(folder / "log", "a") as file:
        print(name, os.getpid(), file=file)


log("start")
print("hello from", os.getpid())
if mode == "bound":
    os.environ["LOCAL_RANK"]
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(96, 96), torch.nn.Dropout(), torch.nn.Linear(96, 96))
optimizer, points = (
    torch.optim.AdamW(model.parameters()),
    torch.utils.data.TensorDataset(torch.randn(96, 96)),
)


def maybe_die(step):
    if step == 7 and os.environ.get("RANK") == "0" and not (folder / "killed").exists():
        while not (folder / "go").exists():
            time.sleep(0.05)
        (folder / "killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)


if mode in ("plain", "ddp", "fsdp2"):
    torch.distributed.init_process_group("gloo")
    if mode == "fsdp2":
        from torch.distributed.fsdp import fully_shard

        optimizer = torch.optim.AdamW(fully_shard(model).parameters())
    else:
        model = torch.nn.parallel.DistributedDataParallel(model)
    loader = torch.utils.data.DataLoader(
        points, batch_size=2, sampler=torch.utils.data.DistributedSampler(points)
    )
if mode == "plain":
    for (x,) in loader:
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
elif mode in ("ddp", "fsdp2"):
    run = unbroken.follow(
        folder / "run", model=model, optimizer=optimizer, loader=loader, lose_at_most="3 steps"
    )
    for (x,) in run.batches():
        maybe_die(run.completed + 1)
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        run.step()
    run.close()
else:
    data = unbroken.Batches(points, global_batch=6, seed=1)
    run = unbroken.Run(
        folder / "run",
        model=model,
        optimizer=optimizer,
        data=data,
        units=3,
        lose_at_most="3 steps",
        total_steps=12,
    )
    for batch in run:
        maybe_die(batch.step)
        if mode == "dirty" and batch.step == 7 and not (folder / "killed").exists():
            model[0].weight.data.add_(1)
        for micro in batch:
            micro.backward(model(micro.x).square().mean())
        run.step()
if mode in ("plain", "ddp"):
    (folder / f"weights-{os.environ['RANK']}").write_bytes(
        torch.nn.utils.parameters_to_vector(model.parameters()).detach().numpy()
    )
log("end")
