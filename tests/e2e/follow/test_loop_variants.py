"""Common habits of training scripts, under `unbroken.follow` and interrupted, against the same loop
in plain PyTorch.
"""

import random
import sys

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, Dataset

import unbroken
from tests.rigs.ranks import run_ranks
from tests.scripts.plain_loops import Killed

EPOCHS = 3


class Noisy(Dataset):
    def __len__(self):
        return 14

    def __getitem__(self, index):
        return torch.randn(4) + index / 10 + random.random()


class DrawsEachBatch:
    def __len__(self):
        return 7

    def __iter__(self):
        return (torch.randint(14, (2,)).tolist() for _ in range(7))


class TwoPhase(torch.optim.Optimizer):
    """Like sharpness-aware optimizers, it updates through an inner optimizer without a call of its
    own `step`.
    """

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})
        self.inner = torch.optim.SGD(self.param_groups)

    def second_step(self):
        self.inner.step()


def train(directory, habits, kill_at=None, epochs=EPOCHS):
    random.seed(0), np.random.seed(0), torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 1))
    optimizer = (TwoPhase if "two-phase" in habits else torch.optim.Adam)(
        model.parameters(), lr=0.01
    )
    options = (
        {"batch_sampler": DrawsEachBatch()}
        if "lazy-sampler" in habits
        else {"batch_size": 2, "shuffle": True}
    )
    if "workers" in habits:
        options |= {"num_workers": 2, "persistent_workers": "persistent" in habits}
    if "sparse" in habits:
        options["collate_fn"] = lambda samples: torch.stack(samples).to_sparse()
    loader = DataLoader(torch.randn(14, 4) if "unaugmented" in habits else Noisy(), **options)
    if "peek" in habits:
        next(iter(loader))
    run = directory and unbroken.follow(
        directory, model=model, optimizer=optimizer, loader=loader, lose_at_most="2 steps"
    )
    for epoch in run.epochs(epochs) if run else range(epochs):
        scale = random.uniform(0.5, 2) if "draws-per-epoch" in habits else 1
        for number, x in enumerate(run.batches() if run else loader):
            index = run.batch_index if run else number
            if (epoch, index) == kill_at:
                raise Killed
            if "break-before" in habits and index == 5:
                break
            loss = model(x.to_dense() * scale).square().mean()
            loss.backward()
            if "leftover" not in habits or index % 2:
                optimizer.second_step() if "two-phase" in habits else optimizer.step()
                optimizer.zero_grad()
            if run:
                run.step(loss)
            if "break-after" in habits and index == 4:
                break
        if "evaluates" in habits:
            list(loader)
        optimizer.param_groups[0]["lr"] *= 0.5
    return {name: value.tolist() for name, value in model.state_dict().items()}


QUICK = ["draws-per-epoch", "two-phase"]
LONG = [
    "sparse",
    "leftover",
    "break-before",
    "break-after",
    "lazy-sampler",
    "lazy-sampler workers",
    "workers evaluates peek",
    "persistent workers evaluates",
    "persistent workers peek unaugmented",
    "persistent workers break-after",
]


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize(
    "habits", [*QUICK, *(pytest.param(habits, marks=pytest.mark.long) for habits in LONG)]
)
def test_an_interrupted_loop_has_the_plain_loops_bits(directory, habits):
    for kill_at in ((0, 3), (1, 1), (1, 4), (2, 0), (2, 3)):
        with pytest.raises(Killed):
            train(directory, habits, kill_at)
    assert train(directory, habits) == train(None, habits)
    certificate = unbroken.open(directory).certify()
    steps_per_epoch = 5 if "break" in habits else 3 if "leftover" in habits else 7
    assert (certificate.grade, certificate.final_step) == ("sequence", EPOCHS * steps_per_epoch)
    assert train(directory, habits, epochs=EPOCHS + 1) == train(None, habits, epochs=EPOCHS + 1)


def train_on_ranks(directory, steps):
    torch.manual_seed(0)
    module = nn.Sequential(
        nn.Linear(16, 64), nn.BatchNorm1d(64), nn.Linear(64, 33), nn.Tanh(), nn.Linear(33, 1)
    )
    model = torch.compile(nn.parallel.DistributedDataParallel(module), backend="eager")
    optimizer = torch.optim.Adam(model.parameters())
    own = {"generator": torch.Generator().manual_seed(dist.get_rank()), "total": 0.0}
    run = directory and unbroken.follow(
        directory, model=model, optimizer=optimizer, rank_extras=own
    )
    for _ in run.steps(steps) if run else range(steps):
        loss = model(torch.randn(8, 16, generator=own["generator"])).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        own["total"] += loss.item()
    return own["total"], [parameter.tolist() for parameter in model.parameters()]


@pytest.mark.long
def test_a_compiled_ddp_model_with_state_per_rank_resumes_on_three_ranks(directory):
    assert run_ranks([__file__, str(directory)], 3) == ["True\n"] * 3
    assert [checkpoint.step for checkpoint in unbroken.open(directory).steps()][-2:] == [3, 6]


if __name__ == "__main__":
    dist.init_process_group("gloo")
    train_on_ranks(sys.argv[1], 3)
    print(train_on_ranks(sys.argv[1], 6) == train_on_ranks(None, 6))
    dist.destroy_process_group()
