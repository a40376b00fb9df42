"""Trainings whose ranks hold different state on purpose, in plain PyTorch and under `follow` or
`Run`. See `forked_ranks`.
"""

import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.nn.functional import all_to_all_single
from torch.distributed.tensor import Shard, distribute_tensor
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import TensorDataset

import unbroken
from tests.rigs.forked_ranks import serve
from unbroken.state.tree import flatten, view
from unbroken.training.own_loops.own_loop import content_digest

WIDTH = 72  # a weight is larger than the pieces that every rank stages


@dataclass
class Script:
    models: dict[str, nn.Module]
    forward: Any
    extras: dict[str, Any] = field(default_factory=dict)
    optimizer: type = torch.optim.AdamW
    after_backward: Any = lambda: None
    after_step: Any = lambda step, loss: None


def layer():
    return nn.Linear(WIDTH, WIDTH)


def routed(x, expert, group=None):
    """Send an equal share of the rows to each rank's expert, and get the results back."""
    arrived = all_to_all_single(torch.empty_like(x), x, group=group)
    return all_to_all_single(torch.empty_like(x), expert(arrived).tanh(), group=group)


def experts(rank):
    """Each rank has one expert, named by its global number and of its own size, in a model whose
    DDP wrapper ignores it.
    """
    model = nn.ModuleDict({"body": layer()})
    torch.manual_seed(1 + rank)
    model[f"expert{rank}"] = expert = nn.Sequential(
        nn.Linear(WIDTH, 64 + rank), nn.Linear(64 + rank, WIDTH)
    )
    model.forward = lambda x: routed(model["body"](x), expert)
    ignored = [name for name, _ in model.named_parameters() if name.startswith("expert")]
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, ignored)
    wrapped = DistributedDataParallel(model)
    return Script({"moe": wrapped}, wrapped)


def upcycled(rank):
    """The experts start as copies of one layer."""
    body, expert = DistributedDataParallel(layer()), layer()
    return Script({"body": body, "expert": expert}, lambda x: routed(body(x), expert))


def sharded_experts(rank):
    """FSDP2 shards the body over all four ranks, and each of two experts over a sub-mesh of two."""
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "ep"))
    body, expert = fully_shard(layer()), fully_shard(layer(), mesh=mesh["dp"])
    return Script(
        {"body": body, "expert": expert}, lambda x: routed(body(x), expert, mesh.get_group("ep"))
    )


def stacked_experts(rank):
    """Two experts are the rows of one DTensor on a sub-mesh.

    The script reduces their gradients over the other dimension.
    """
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "ep"))
    body = DistributedDataParallel(layer())
    stack = nn.ParameterList(
        [distribute_tensor(torch.randn(2, WIDTH, WIDTH) / 8, mesh["ep"], [Shard(0)])]
    )
    return Script(
        {"body": body, "experts": stack},
        lambda x: routed(body(x), lambda rows: rows @ stack[0].to_local()[0], mesh.get_group("ep")),
        optimizer=lambda parameters, lr: torch.optim.AdamW(parameters, lr, foreach=False),
        after_backward=lambda: dist.all_reduce(
            stack[0].grad.to_local(), group=mesh.get_group("dp")
        ),
    )


def extras(rank):
    """An average on rank 0 only, a running loss, and from step 3 on a copy of the best weights on
    rank 0.
    """
    model = DistributedDataParallel(layer())
    state = {"ema": None if rank else AveragedModel(model.module), "total": 0.0, "best": None}

    def after_step(step, loss):
        state["total"] += loss.detach()
        if rank == 0:
            state["ema"].update_parameters(model.module)
        if rank == 0 and step == 2:
            state["best"] = {
                name: value.clone() for name, value in model.module.state_dict().items()
            }

    return Script({"model": model}, model, state, after_step=after_step)


class OwnerKeepsMomentum(torch.optim.Optimizer):
    """Like Muon: one rank has the momentum of a weight, updates it and sends it to the others."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self):
        for number, parameter in enumerate(self.param_groups[0]["params"]):
            if dist.get_rank() == number % dist.get_world_size():
                momentum = self.state[parameter].setdefault("momentum", torch.zeros_like(parameter))
                parameter -= self.defaults["lr"] * momentum.lerp_(parameter.grad, 0.1)
            dist.broadcast(parameter, number % dist.get_world_size())


def divided_optimizer(rank):
    model = DistributedDataParallel(layer())
    return Script({"model": model}, model, optimizer=OwnerKeepsMomentum)


def never_reduced(rank):
    """The script has a DDP wrapper, but goes around it."""
    model = DistributedDataParallel(layer())
    return Script({"model": model}, model.module)


def train(folder, script, driver, steps=8, seed=0, leaves_at=0):
    """Return a digest of each rank's models and extras."""
    dist.init_process_group("gloo")
    torch.manual_seed(seed)
    given = globals()[script](dist.get_rank())
    optimizer = given.optimizer(
        [p for model in given.models.values() for p in model.parameters()], lr=1e-2
    )
    torch.manual_seed(10 + dist.get_rank())
    parts = {
        "model": given.models,
        "optimizer": optimizer,
        "extras": given.extras,
        "lose_at_most": "1 steps",
    }
    if driver == "Run":
        model, rows = given.models["model"].module, torch.arange(96.0 * WIDTH).sin().view(96, -1)
        data = unbroken.Batches(TensorDataset(rows), global_batch=12)
        run = unbroken.Run(
            folder, **parts | {"model": model}, data=data, total_steps=steps, units=3
        )
        for batch in run:
            for micro in batch:
                micro.backward(loss := model(micro.x).square().mean())
            run.step()
            given.after_step(run.completed - 1, loss)
    else:
        run = unbroken.follow(folder, **parts) if driver == "follow" else None
        for step in run.steps(steps) if run else range(steps):
            optimizer.zero_grad()
            (loss := given.forward(torch.randn(12, WIDTH)).square().mean()).backward()
            given.after_backward()
            optimizer.step()
            if run:
                run.step(loss)
            given.after_step(step, loss)
            if step + 1 == leaves_at:
                break
        if run:
            run.close()
    state = {
        "weights": [list(model.parameters()) for model in given.models.values()],
        "extras": given.extras,
    }
    digests = [None] * dist.get_world_size()
    dist.all_gather_object(
        digests, content_digest([bytes(view(item)) for item in flatten(state, shards=True)])
    )
    return " ".join(digests)


if __name__ == "__main__":
    if sys.argv[1:]:  # under a launcher: FOLDER SCRIPT
        result = train(sys.argv[1], sys.argv[2], "follow")
        if dist.get_rank() == 0:  # MooseFS can refuse a file that two hosts create at once
            Path(f"{sys.argv[1]}.digests").write_text(result)
    else:
        serve(train)
