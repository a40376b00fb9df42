"""Stands in for a patched trainer, without its imports."""

import os

import sitecustomize
import torch

import unbroken
from unbroken.worker.attach.trainings import training

model = torch.nn.Linear(1, 1)
if int(os.environ.get("WORLD_SIZE", "1")) > 1:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters())
with training("a trainer that is quick to import", 0) as directory:
    run = unbroken.follow(
        directory,
        model=model,
        optimizer=optimizer,
        loader=torch.utils.data.DataLoader(torch.ones(12, 1)),
    )
    for _ in run.epochs(1):
        for batch in run.batches():
            sitecustomize.reach("step", run.completed + 1)
            model(batch).sum().backward()
            optimizer.step()
            run.step()
