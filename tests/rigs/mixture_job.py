"""A training over a mixture of two data sets, with skipped samples."""

import sys
from pathlib import Path
from typing import Any

from torch.utils.data import Subset

import unbroken
from tests.rigs.tiny_run import samples, train


def mixture(**changes: Any) -> unbroken.Batches:
    """A third of each step from a small data set, which is read through every three steps."""
    datasets = {"code": Subset(samples(), range(10)), "web": Subset(samples(), range(10, 64))}
    given: dict[str, Any] = {
        "weights": {"web": 2, "code": 1},
        "skip": {"web": [1, range(40, 44)]},
        "global_batch": 8,
        "seed": 1,
    } | changes
    return unbroken.Batches(datasets, **given)


def main() -> None:
    """One rank: train to a step."""
    train(Path(sys.argv[1]), int(sys.argv[2]), data=mixture(), units=4)
