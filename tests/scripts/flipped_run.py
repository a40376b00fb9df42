"""A tiny training with BatchNorm and dropout into which `UNBROKEN_FAULTS` flips bits.

Run it as `-m` with a folder and JSON options.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Replicate
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
from torch.utils.data import DataLoader, DistributedSampler

import unbroken
from tests.rigs.ranks import start_ranks
from tests.rigs.tiny_run import samples

DEFAULTS = {"lose_at_most": "1 steps", "log_to": None}


def flip(step, rank, target, **more):
    at = "step.backward" if target == "gradients" else "step.applied"
    return {
        "at": at,
        "step": step,
        "rank": rank,
        "action": "flip",
        "target": target,
        "seed": step,
    } | more


def launch(folder, ranks, faults=(), timeout_s=300, **options):
    """Train on `ranks` processes. Returns their exit codes and their joined output."""
    command = ["-m", "tests.scripts.flipped_run", str(folder), json.dumps(options)]
    processes = start_ranks(command, ranks, {"UNBROKEN_FAULTS": json.dumps(list(faults))})
    try:
        outputs = [process.communicate(timeout=timeout_s) for process in processes]
    finally:
        for process in processes:
            process.kill()
    return [process.returncode for process in processes], "".join(
        text or "" for output in outputs for text in output
    )


def build():
    torch.manual_seed(3)
    return nn.Sequential(nn.Linear(4, 48), nn.BatchNorm1d(48), nn.Dropout(0.1), nn.Linear(48, 2))


def train(
    folder: Path, steps: int, mesh=(), tensor_parallel=False, noise="", manual=False, **options
):
    model = build()
    if mesh:
        dist.init_process_group("gloo")
        devices = init_device_mesh(
            "cpu", tuple(mesh), mesh_dim_names=("replicate", "shard")[-len(mesh) :]
        )
        if tensor_parallel:
            parallelize_module(
                model[3], devices["shard"], ColwiseParallel(output_layouts=Replicate())
            )
            devices = devices["replicate"]
        fully_shard(model[3], mesh=devices)
        fully_shard(model, mesh=devices)
    if noise == "backward":  # stands in for a kernel that adds with atomics
        model[0].weight.register_hook(
            lambda gradient: gradient * (1 + int.from_bytes(os.urandom(2)) * 2**-23)
        )
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    data = unbroken.Batches(samples(96), global_batch=24, seed=1)
    run = unbroken.Run(
        folder,
        model=model,
        optimizer=optimizer,
        data=data,
        total_steps=steps,
        units=3,
        **DEFAULTS | options,
    )
    checks = 0
    for batch in run:
        for micro in batch:
            checks += micro.is_check
            x = micro.x.add_(1) * (1 + int(os.environ.get("RANK", 0)) * (noise == "rank"))
            micro.backward(nn.functional.cross_entropy(model(x), micro.y))
        if manual:
            with run.update():
                optimizer.step()
        else:
            run.step()
    print(f"recomputed {checks} units")


def follow(folder: Path, steps: int, reduces=True, **options):
    dist.init_process_group("gloo")
    model = build()
    model = (
        nn.parallel.DistributedDataParallel(model, broadcast_buffers=False)
        if reduces is True
        else model
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    dataset = samples(steps * 8 * dist.get_world_size())
    loader = DataLoader(dataset, batch_size=8, sampler=DistributedSampler(dataset))
    run = unbroken.follow(
        folder, model=model, optimizer=optimizer, loader=loader, **DEFAULTS | options
    )
    for _ in run.epochs(1):
        for x, y in run.batches():
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(x), y)
            loss.backward()
            for parameter in model.parameters() if reduces == "by hand" else ():
                dist.all_reduce(parameter.grad)
            optimizer.step()
            run.step(loss)


if __name__ == "__main__":
    given = json.loads(sys.argv[2])
    (follow if given.pop("own_loop", False) else train)(Path(sys.argv[1]), **given)
