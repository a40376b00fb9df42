"""A plain torch loop that knows nothing of units, kept by `OwnLoop`; as a script:
`python -m tests.scripts.followed_run DIR STEPS`.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from tests.rigs.tiny_run import Tiny, samples
from unbroken.core.ports import environment
from unbroken.state.parts import Parts
from unbroken.training.own_loops.own_loop import OwnLoop, OwnLoopData, content_digest

BATCH = 4


def follow(directory: Path, model: nn.Module, **options: Any) -> OwnLoop:
    """A run over the model, an AdamW and a step schedule; `options.scheduler` is what the loop
    steps.
    """
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3)
    parts = Parts(models={"": model}, optimizers={"": optimizer}, schedulers={"": scheduler})
    world_size = dist.get_world_size() if dist.is_initialized() else 1
    data = options.pop("data", None) or OwnLoopData({"batch": BATCH}, per_step=2 * world_size)
    return OwnLoop(directory, parts=parts, data=data, **({"lose_at_most": "2 steps"} | options))


def train(directory: Path, steps: int, *, poison_at: int = 0, **options: Any) -> OwnLoop:
    """Two accumulated micro-batches per rank and step, dropout from the process's own streams, a
    metric, an evaluation that draws.
    """
    torch.manual_seed(3)
    model = Tiny()
    wrapped = DistributedDataParallel(model) if dist.is_initialized() else model
    rank, world_size = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
    own_loop = follow(directory, model, wrapped=(wrapped,), **options)
    (optimizer,), (scheduler,) = (
        own_loop.state.parts.optimizers.values(),
        own_loop.state.parts.schedulers.values(),
    )
    features, labels = samples().tensors
    own_loop.enter()
    for step in range(own_loop.completed, steps):
        own_loop.begin()
        for micro in range(2):
            first = ((step * 2 + micro) * world_size + rank) * BATCH % len(features)
            x, y = features[first : first + BATCH], labels[first : first + BATCH]
            own_loop.computing()
            loss = nn.functional.cross_entropy(wrapped(x), y) / 2
            loss.backward()  # type: ignore[no-untyped-call]
            own_loop.unit(content_digest({"x": x, "y": y}), len(x), loss)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        if step + 1 == poison_at:
            with torch.no_grad():
                next(model.parameters()).fill_(float("nan"))
        own_loop.step()
        own_loop.log({"seen": step})
        torch.rand(3)  # what an evaluation may draw
        own_loop.boundary(last=step + 1 == steps)
    own_loop.close()
    return own_loop


if __name__ == "__main__":
    if int(environment("WORLD_SIZE", "1")) > 1:
        dist.init_process_group("gloo")
    train(Path(sys.argv[1]), int(sys.argv[2]))
