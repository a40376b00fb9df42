"""Jobs that leave the gradients to DDP, or that read from other libraries' loaders."""

import json
import os
import random
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

import unbroken
from tests.rigs.tiny_run import Tiny, loss_of, open_run, samples, train

RANKS = 3
STEPS = 6
CUT = 3
FOREIGN = ("distributed", "stateful", "torchdata0", "torchdata2")
KILL = [{"at": "step.reduce", "step": 4, "rank": 1, "generation": 0, "action": "kill"}]


def script(folder: Path, name: str) -> str:
    """A script that runs a function of this module on the folder it is given."""
    path = folder / f"{name}.py"
    path.write_text(
        "import sys\nfrom pathlib import Path\nfrom tests.rigs.other_loops import "
        f"{name}\nif __name__ == '__main__':\n    {name}(Path(sys.argv[1]))\n"
    )
    return str(path)


class Deep(Tiny):
    """Layers enough for several of DDP's buckets, and one that only odd steps use."""

    def __init__(self) -> None:
        super().__init__(width=4)
        self.odd = nn.Linear(4, 4)
        self.layers = nn.ModuleList(nn.Linear(4, 4) for _ in range(6))
        self.used = 0

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.used += 1
        if self.used % 2:
            x = x + self.odd(x)
        for layer in self.layers:
            x = x + torch.tanh(layer(x))
        return super().forward(x)


def ring_run(directory: Path, steps: int) -> None:
    """A loop that knows nothing of units: forward, loss.backward(), step."""
    torch.manual_seed(3)
    model = Deep()
    wrapped = DistributedDataParallel(model, find_unused_parameters=True, bucket_cap_mb=0.0001)
    run = ring(directory, wrapped, total_steps=steps)
    model.used = run.completed
    for batch in run:
        for micro in batch:
            loss_of(wrapped, micro).backward()  # type: ignore[no-untyped-call]
        run.step(clip_grad_norm=1.0)


def ring(directory: Path, model: nn.Module, **options: Any) -> unbroken.Run:
    """A Run over one unit of four samples per rank, that leaves the gradients to DDP."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    data = unbroken.Batches(samples(), global_batch=4 * RANKS, seed=1)
    given: dict[str, Any] = {
        "optimizer": optimizer,
        "data": data,
        "reduce": "ring",
        "units": RANKS,
    } | options
    return open_run(directory, model=model, **given)


def refusal(begin: Callable[[], Any]) -> str:
    try:
        begin()
    except ValueError as error:
        return str(error)
    return "accepted"


def ring_job(folder: Path) -> None:
    """One rank: what must be refused, an uninterrupted run, one whose rank 1 is killed, and DDP
    under the default reduction.
    """
    dist.init_process_group("gloo")
    torch.manual_seed(3)
    refusals = {
        "loose": refusal(lambda: ring(folder / "loose", DistributedDataParallel(Deep()))),
        "plain": refusal(lambda: ring(folder / "plain", Deep())),
        "uneven": refusal(
            lambda: ring(
                folder / "uneven",
                DistributedDataParallel(Deep(), find_unused_parameters=True),
                units=4,
            )
        ),
    }
    (folder / f"refusals{dist.get_rank()}.json").write_text(json.dumps(refusals))
    ring_run(folder / "whole", STEPS)
    torch.manual_seed(3)
    train(folder / "ordered", CUT, model=DistributedDataParallel(Tiny()), units=4)
    os.environ["UNBROKEN_FAULTS"] = json.dumps(KILL)
    ring_run(folder / "hit", STEPS)


class Noisy:
    """Features with noise from all three libraries' streams."""

    def __init__(self) -> None:
        self.clean = samples()

    def __len__(self) -> int:
        return len(self.clean)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        x, y = self.clean[index]
        return x + torch.rand(4) + random.random() + float(np.random.rand()), y


class Shards:
    """An endless loader that knows its own position: every rank reads its own stripe."""

    def __init__(self, rank: int, world_size: int) -> None:
        self.data, self.rank, self.world_size, self.place = samples(), rank, world_size, 0

    def __iter__(self) -> Iterator[Any]:
        while True:
            first = (self.place * self.world_size + self.rank) * 2 % 64
            self.place += 1
            yield self.data[[first, first + 1]]

    def state_dict(self) -> dict[str, Any]:
        return {"place": self.place}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.place = state["place"]


def loader(kind: str) -> Any:
    """A loader of two samples per unit, for this rank."""
    rank, world_size = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
    if kind == "distributed":
        return DataLoader(
            samples(), batch_size=2, sampler=DistributedSampler(samples(), world_size, rank, seed=7)
        )
    if kind == "stateful":
        return Shards(rank, world_size)
    if kind.startswith("torchdata"):
        # What a loader draws in this process is the rank's own, which a Run continues.
        random.seed(rank)
        np.random.seed(rank)
        num_workers = int(kind.removeprefix("torchdata"))
        dataset: Any = samples() if num_workers else Noisy()
        order: Any = DistributedSampler(dataset, world_size, rank, seed=7)
        return StatefulDataLoader(
            dataset, batch_size=2, sampler=order, num_workers=num_workers, snapshot_every_n_steps=3
        )
    dataset = Noisy()
    order = unbroken.Sampler(dataset, global_batch=2 * RANKS, seed=7)
    return DataLoader(unbroken.keyed(dataset), batch_size=2, sampler=order)


def loaders_job(folder: Path) -> None:
    """One rank: each kind of loader in one go, and stopped after three steps; two kinds also
    go on.
    """
    for kind in (*FOREIGN, "keyed"):
        train(folder / kind / "whole", STEPS, data=loader(kind), units=RANKS)
        train(folder / kind / "parts", CUT, data=loader(kind), units=RANKS)
        if kind != "keyed":
            train(folder / kind / "parts", STEPS, data=loader(kind), units=RANKS)


def killed_job(folder: Path) -> None:
    """One rank of a job with torchdata's loader and two workers; rank 1 is killed in step 4."""
    train(folder / "killed", STEPS, data=loader("torchdata2"), units=RANKS)
