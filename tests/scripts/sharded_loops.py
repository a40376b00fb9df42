"""Plain PyTorch loops over sharded models, with and without `unbroken.follow`.

Without arguments it serves `forked_ranks.Jobs`. With `FOLDER LAYOUT` it is a script for a launcher,
and trains both ways.
"""

from __future__ import annotations

import gc
import json
import os
import sys
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.pipelining import PipelineStage, Schedule1F1B, ScheduleInterleaved1F1B
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import tests.rigs.cpu_fsdp  # noqa: F401
import unbroken
from tests.rigs.forked_ranks import raise_in_step, serve
from unbroken.snapshot import slots
from unbroken.snapshot.capture import copying
from unbroken.training.own_loops import own_data
from unbroken.training.own_loops.batch_digest import content_digest

NUM, EPOCHS, ACCUMULATION = 72, 2, 2
CPU = torch.device("cpu")


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up, self.down = nn.Linear(5, 12), nn.Linear(12, 5)

    def forward(self, x):
        return x + self.down(self.up(x).tanh())


class Net(nn.Sequential):
    """Has uneven shards, tied and frozen weights, dropout, and buffers that differ
    between ranks.
    """

    def __init__(self):
        super().__init__(
            nn.Linear(5, 5), Block(), nn.BatchNorm1d(2), nn.Dropout(0.1), nn.Linear(5, 5)
        )
        self[4].weight = self[0].weight
        self[1].up.bias.requires_grad_(False)


def features(ids):
    return (ids[:, None, None] * torch.arange(1, 11).view(2, 5)).sin()


def loss_of(model, ids):
    return nn.functional.mse_loss(model(features(ids)), features(ids).cos())


def local(tensor):
    return (tensor.to_local() if isinstance(tensor, DTensor) else tensor).detach()


def shard(net, data_mesh, tensor_mesh=None):
    if tensor_mesh is not None:
        parallelize_module(
            net[1], tensor_mesh, {"up": ColwiseParallel(), "down": RowwiseParallel()}
        )
    if tensor_mesh is None or data_mesh.size() > 1:
        fully_shard(net[1], mesh=data_mesh)
        fully_shard(net, mesh=data_mesh)
    return net


class Observer:
    """Writes down each batch with the values of the state before it, which is the same set however
    the ranks divide it.
    """

    def __init__(self, folder, attempt=0):
        self._path = Path(f"{folder}.{attempt}.{os.environ['RANK']}.seen")

    def batch(self, step, epoch, ids, optimizer):
        tensors = [p for group in optimizer.param_groups for p in group["params"]] + moments(
            optimizer
        )
        values = (
            torch.cat([local(tensor).flatten() for tensor in tensors]).view(torch.int32).tolist()
            if step < 5
            else []
        )
        with self._path.open("a") as file:
            print(json.dumps([step, epoch, ids.tolist(), values]), file=file)


def moments(optimizer):
    return [
        state[key]
        for state in getattr(optimizer, "optim", optimizer).state.values()
        for key in ("exp_avg", "exp_avg_sq")
        if state
    ]


def result(model, optimizer, num_parameters):
    """Return a digest of each rank's state, and the fraction of the optimizer's state that this
    rank holds.
    """
    state = [*model.parameters(), *model.buffers()]
    digests = [content_digest(state)] * int(os.environ["WORLD_SIZE"])
    if dist.is_initialized():
        dist.all_gather_object(digests, digests[0])
    return json.dumps(
        {
            "bits": digests,
            "share": sum(local(one).numel() for one in moments(optimizer)) / 2 / num_parameters,
        }
    )


def size_of(model):
    return sum(p.numel() for p in model.parameters())


def wrap(layout, net):
    """Return the model and its data-parallel mesh."""
    world = init_device_mesh("cpu", (dist.get_world_size(),))
    # The tensor-parallel dimension comes last, under FSDP2 if there are more ranks.
    if layout == "tp":
        mesh = init_device_mesh("cpu", (world.size() // 2, 2), mesh_dim_names=("dp", "tp"))
        return shard(net, mesh["dp"], mesh["tp"]), mesh["dp"]
    if layout == "hsdp":
        return shard(
            net,
            init_device_mesh("cpu", (2, world.size() // 2), mesh_dim_names=("replicate", "shard")),
        ), world
    if layout.startswith("fsdp1"):
        if layout == "fsdp1_flat":
            net.requires_grad_()  # a flat parameter cannot be partly frozen
        policy = ModuleWrapPolicy([Block])
        return FullyShardedDataParallel(
            net, device_id=CPU, auto_wrap_policy=policy, use_orig_params=layout == "fsdp1"
        ), world
    return shard(net, world) if layout == "fsdp2" else DistributedDataParallel(
        net, broadcast_buffers=False
    ), world


def pipeline(layout):
    """Return this rank's stages, whose parameters all have the same names, a function for forward
    and backward, and the data mesh.
    """
    mesh = init_device_mesh("cpu", (2, dist.get_world_size() // 2), mesh_dim_names=("pp", "dp"))
    nets, place = (
        [Net() for _ in range(2 if layout == "pipeline" else 4)],
        mesh["pp"].get_local_rank(),
    )
    for net in nets[1:]:
        # torch infers shapes on uninitialized inputs, which would end up in running statistics.
        net[2] = nn.GroupNorm(1, 2)
    nets = {
        i: shard(net, mesh["dp"]) if mesh["dp"].size() > 1 else net
        for i, net in enumerate(nets)
        if i % 2 == place
    }
    stages = [
        PipelineStage(net, i, 2 * len(nets), CPU, group=mesh["pp"].get_group())
        for i, net in nets.items()
    ]
    kind = (
        partial(Schedule1F1B, *stages)
        if layout == "pipeline"
        else partial(ScheduleInterleaved1F1B, stages)
    )
    schedule = kind(2, loss_fn=nn.functional.mse_loss)

    def compute(ids):
        losses = []
        schedule.step(target=features(ids).cos(), losses=losses) if place else schedule.step(
            features(ids)
        )
        return torch.stack(losses).mean() if losses else None

    return stages, compute, mesh["dp"]


def follow(folder, layout, batch, observer):
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    num_parameters = size_of(Net()) * {"pipeline": 2, "interleaved": 4}.get(layout, 1)
    torch.manual_seed(0)
    if layout in ("pipeline", "interleaved"):
        given, compute, data = pipeline(layout)
        model = nn.ModuleList(stage.submod for stage in given)
    else:
        given, data = model, _ = wrap(layout, Net())

        def compute(ids):
            (loss := loss_of(model, ids)).backward()
            return loss

    torch.manual_seed(data.get_local_rank())
    kind = (
        partial(ZeroRedundancyOptimizer, optimizer_class=torch.optim.AdamW)
        if layout == "zero"
        else torch.optim.AdamW
    )
    optimizer = kind(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    loader = DataLoader(
        range(NUM),
        batch,
        sampler=DistributedSampler(range(NUM), data.size(), data.get_local_rank()),
    )
    run = folder and unbroken.follow(
        folder,
        model=given,
        optimizer=optimizer,
        scheduler=scheduler,
        loader=loader,
        lose_at_most="1 step",
    )
    for epoch in run.epochs(EPOCHS) if run else range(EPOCHS):
        loader.sampler.set_epoch(epoch)
        for index, ids in enumerate(run.batches() if run else loader):
            observer.batch(scheduler.last_epoch, epoch, ids, optimizer)
            loss, done = compute(ids), (run.batch_index if run else index) + 1
            if done % ACCUMULATION == 0 or done == len(loader):
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
            if run:
                run.step(loss)
    return result(model, optimizer, num_parameters)


def job(loops, folder, loop, layout, batch=2, attempt=0, kill_in=0, raise_in=0):
    """Run one rank.

    A folder named "plain" trains without unbroken. The last rank dies before its snapshot of step
    `kill_in`.
    """
    faults = [
        {
            "at": "step.applied",
            "step": kill_in,
            "rank": int(os.environ["WORLD_SIZE"]) - 1,
            "generation": attempt,
        }
    ]
    os.environ |= {
        "UNBROKEN_KEEPER_PID": str(os.getppid()),
        "UNBROKEN_FAULTS": json.dumps(faults if kill_in else []),
    }
    if raise_in:
        raise_in_step(raise_in, attempt)
    own_data.MAX_GATHERED_RANKS = 2  # so that three ranks report their steps as a large job does
    copying.LARGE_BYTES = slots.LARGE_BYTES = (
        64  # and so that replicas divide these small tensors among their slots
    )
    return loops[loop](
        None if Path(folder).name == "plain" else folder, layout, batch, Observer(folder, attempt)
    )


def serve_loops(**loops):
    gc.disable()  # a collection would copy the whole heap in each forked rank
    serve(partial(job, loops))


if __name__ == "__main__":
    if len(sys.argv) == 1:
        serve_loops(follow=follow)
    else:
        ours, plain = (
            follow(folder, sys.argv[2], 2, Observer(sys.argv[1])) for folder in (sys.argv[1], None)
        )
        assert ours == plain and json.loads(ours)["share"] < 0.8
        dist.destroy_process_group()
