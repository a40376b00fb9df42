"""A training whose sampler repeats, swaps or drops a sample."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import unbroken
from tests.rigs.tiny_run import DATA_SEED, samples, train

BENDS = ("none", "repeat", "swap", "drop")
SCRIPT = "from tests.rigs.lying_loader import main\nmain()\n"
STEPS, LIED_AT, GLOBAL_BATCH, UNITS = 5, 3, 8, 4


class LyingSampler(unbroken.Sampler):
    """Repeats, swaps or drops one id of this rank's share during step 3, and goes on as if nothing
    had happened.
    """

    bend = "none"
    share = GLOBAL_BATCH
    """Samples of this rank per step."""

    def __iter__(self) -> Iterator[int]:
        ids = super().__iter__()
        place = (LIED_AT - 1) * self.share
        for number, sample in enumerate(ids):
            if number != place or self.bend == "none":
                yield sample
            elif self.bend == "repeat":
                yield from (sample, sample)
                next(ids)
            elif self.bend == "swap":
                yield next(ids)
                yield sample


def lying_run(directory: Path, bend: str, how: str, share: int = GLOBAL_BATCH) -> None:
    """Train with a loader of this kind that lies in this way; the same kind of loader may not lie
    as well.
    """
    dataset = samples()
    sampler = LyingSampler(dataset, global_batch=GLOBAL_BATCH, seed=DATA_SEED)
    sampler.bend, sampler.share = bend, share
    if how == "DataLoader":
        data: object = DataLoader(
            unbroken.keyed(dataset), batch_size=GLOBAL_BATCH // UNITS, sampler=sampler
        )
    else:
        data = unbroken.Batches(dataset, global_batch=GLOBAL_BATCH, seed=DATA_SEED)
        data._sampler = sampler
    train(directory, STEPS, data=data, units=UNITS)


def main() -> None:
    """One rank of a job that trains once with each lie, all of them told by rank 1."""
    rank, world_size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    share = len(torch.arange(UNITS).tensor_split(world_size)[rank]) * GLOBAL_BATCH // UNITS
    for bend in BENDS:
        lying_run(Path(sys.argv[1]) / bend, bend if rank == 1 else "none", "DataLoader", share)
