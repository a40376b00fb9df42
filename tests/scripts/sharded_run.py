"""A small model trained by a Run, sharded or not; rank 0 prints one JSON line with its roots.

Several runs go one after the other.

Uneven and empty shards, a layer in bfloat16 with masters, dropout, BatchNorm, tied weights, a
frozen parameter, one that fully_shard leaves alone, a moving average in extras, token weights of
which some are 0, a clip norm.

argv: folder steps kind, for each run. kind is "plain", "ddp", "fsdp", "fsdp-keep" (parameters stay
whole between forward and backward), "hsdp" (two replicas), "tp" (of two ranks, replicated) or
"fsdp-tp". Behind it may stand "+recompute" (a call of the body is checkpointed), "+checkpoint" (the
body is wrapped so), "+compile", or "+own": with a loss scaler, under which the first steps
overflow, and every other update is the loop's own.
"""

from __future__ import annotations

import json
import os
import sys
import time
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.checkpoint import checkpoint

import tests.rigs.cpu_fsdp  # noqa: F401
import unbroken
from tests.rigs.mixed import MasterSGD

UNITS = int(os.environ.get("SHARDED_UNITS", "7"))


class Model(nn.Module):
    """Token classifier; no dimension of it is a multiple of the number of ranks, `few` has less
    rows than there are ranks.
    """

    def __init__(self, width: int = 23, vocabulary: int = 31) -> None:
        super().__init__()
        self.embedding = nn.Embedding(vocabulary, width)
        self.body = nn.Sequential(
            nn.Linear(width, 2 * width), nn.GELU(), nn.Dropout(0.2), nn.Linear(2 * width, width)
        )
        self.norm = nn.BatchNorm1d(width)
        self.few = nn.Linear(width, 2, dtype=torch.bfloat16)
        self.head = nn.Linear(width, vocabulary, bias=False)
        self.head.weight = self.embedding.weight
        self.frozen = nn.Parameter(torch.randn(5, 3), requires_grad=False)
        self.alone = nn.Parameter(torch.ones(width))
        self.recomputes = False

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        h = self.embedding(x)
        h = checkpoint(self.body, h, use_reentrant=False) if self.recomputes else self.body(h)
        h = self.norm(h) * self.alone + self.frozen.sum() * 1e-3
        few = self.few(h.bfloat16()) * self.few(h.bfloat16() * 2)
        return F.linear(h, self.head.weight) + few.float().sum(1, keepdim=True)


def dataset(n: int = 240) -> torch.utils.data.TensorDataset:
    """Tokens and labels, always the same."""
    generator = torch.Generator().manual_seed(5)
    return torch.utils.data.TensorDataset(
        *(torch.randint(0, 31, (n,), generator=generator) for _ in range(2))
    )


def sharded(model: Model, kind: str) -> nn.Module:
    """The model as `kind` says."""
    kind, *wraps = kind.split("+")
    model.recomputes = "recompute" in wraps
    if "checkpoint" in wraps:
        model.body = checkpoint_wrapper(model.body)
    if "compile" in wraps:
        model.body = torch.compile(
            model.body, backend=os.environ.get("SHARDED_BACKEND", "aot_eager")
        )
    if kind == "ddp":
        return nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
    if kind == "plain":
        return model
    world_size, mesh = dist.get_world_size(), None
    if kind == "hsdp":
        replicas = world_size if world_size % 2 else 2
        mesh = init_device_mesh(
            "cpu", (replicas, world_size // replicas), mesh_dim_names=("replicas", "shards")
        )
    if "tp" in kind:
        both = init_device_mesh("cpu", (world_size // 2, 2), mesh_dim_names=("dp", "tp"))
        parallelize_module(model.body, both["tp"], {"0": ColwiseParallel(), "3": RowwiseParallel()})
        mesh = both["dp"]
    if kind != "tp":
        for module in (
            (model.body, model.few)
            if {*wraps} - {"own"}
            else (model.body[0], model.body[3], model.few)
        ):
            fully_shard(module, mesh=mesh, reshard_after_forward=kind != "fsdp-keep")
        can_ignore = not torch.__version__.startswith("2.6.")
        ignored = {"ignored_params": {model.alone}} if can_ignore and "own" not in wraps else {}
        fully_shard(model, mesh=mesh, **ignored)
    return model


def backward(model: nn.Module, batch: Any) -> None:
    """All units of this rank."""
    for micro in batch:
        micro.weight = (batch.step * 7 + micro.unit * 5) % 9  # 0 now and then
        loss = F.cross_entropy(model(micro.x), micro.y)
        micro.backward(loss if micro.weight else loss / 0)


def train(directory: str, steps: int, kind: str) -> None:
    """Train `steps` steps in all and print the result of rank 0."""
    torch.manual_seed(1)
    plain = Model()
    names = [name for name, _ in plain.named_parameters()]  # without the marks of wrappers
    model = sharded(plain, kind)
    optimizers = (
        torch.optim.AdamW([p for p in model.parameters() if p.dtype == torch.float32], lr=3e-3),
        MasterSGD(p for p in model.parameters() if p.dtype != torch.float32),
    )
    named = dict(zip(names, model.parameters(), strict=True))
    average: dict[str, Any] = {name: p.detach().clone() for name, p in named.items()}
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127) if "+own" in kind else None
    run = unbroken.Run(
        directory,
        model=model,
        optimizer=optimizers,
        scheduler=torch.optim.lr_scheduler.LambdaLR(optimizers[0], lambda s: min(1.0, (s + 1) / 5)),
        scaler=scaler,
        data=unbroken.Batches(dataset(), global_batch=24, seed=1),
        extras={"average": average},
        lose_at_most=os.environ.get("SHARDED_INTERVAL", "3 steps"),
        total_steps=steps,
        units=UNITS,
        grad_norm="sharded",
    )
    losses: list[str] = []
    for batch in run:
        time.sleep(float(os.environ.get("SHARDED_SLEEP", "0")))
        if scaler is not None and batch.step % 2:
            with run.update() as update:
                backward(model, batch)
                update.reduce()
                for optimizer in optimizers:
                    scaler.step(optimizer)
                scaler.update()
            continue
        backward(model, batch)
        if run.step(clip_grad_norm=0.5):
            losses.append(run.loss.hex())
            with torch.no_grad():
                for name, p in named.items():
                    average[name].lerp_(p.detach(), 0.1)
    if int(os.environ.get("RANK", "0")) == 0:
        info = unbroken.open(directory).steps()[-1]
        print(json.dumps({"root": info.root, "step": info.step, "losses": losses}))


def main() -> None:
    """Each run in turn, over one process group."""
    runs = list(zip(sys.argv[1::3], map(int, sys.argv[2::3]), sys.argv[3::3], strict=True))
    if not all(kind.startswith("plain") for *_, kind in runs):
        for name, value in {
            "RANK": "0",
            "WORLD_SIZE": "1",
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": "0",
        }.items():
            os.environ.setdefault(name, value)
        dist.init_process_group("gloo")
    for run in runs:
        train(*run)


if __name__ == "__main__":
    main()
