"""`unbroken check` names the script's variables that carry data between iterations."""

import itertools
import sys

import torch

from unbroken.training.own_loops.carried import CarriedVariables


def test_prefetched_batches_and_iterators_are_named_unless_they_are_saved(tmp_path):
    def steps():
        carried = CarriedVariables(sys._getframe(), [state], str(tmp_path / "names"))
        yield from range(2)
        carried.write()

    state = {"x": torch.ones(1)}
    constant, prefetched, pair, saved = (
        torch.ones(1),
        torch.ones(1),
        {"x": torch.ones(1)},
        state["x"],
    )
    source, loop = itertools.count(), steps()
    for _ in loop:
        loss = constant * prefetched * pair["x"] * saved
        prefetched, pair["x"] = loss + next(source), loss + 1
        saved = state["x"] = loss + 2
    assert (tmp_path / "names").read_text().split() == ["pair", "prefetched", "source"]
