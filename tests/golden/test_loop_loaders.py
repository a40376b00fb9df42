"""The stored form of a loader that a loop has built.

`python -m tests.golden.test_loop_loaders` wrote loop_loaders.json.
"""

import json
from pathlib import Path

import msgspec
import torch
from torch.utils.data import DataLoader, Subset

from tests.rigs.loop_variables import Variables
from unbroken.integrations.loops.graph import LoopGraph
from unbroken.integrations.loops.loader_registry import LOADERS
from unbroken.integrations.loops.position import Resume, position_of
from unbroken.integrations.loops.saving import capture

GOLDEN = Path(__file__).with_name("loop_loaders.json")


def before_the_loop():
    known = LoopGraph({"rows": torch.arange(6)}, None)
    return known, Variables(known.variables)


def test_a_stored_loader_is_built_again():
    known, variables = before_the_loop()
    position = bytes.fromhex(json.loads(GOLDEN.read_text()))
    Resume(known, position, [], torch.device("cpu")).restore_snapshot(variables)
    LOADERS.remove()
    assert [batch.tolist() for batch in variables["loader"]] == [[5, 3], [1]]


if __name__ == "__main__":
    known, variables = before_the_loop()
    variables["loader"] = DataLoader(Subset(variables["rows"], [5, 3, 1]), 2)
    position, _ = position_of(known, [], capture(known, variables.read(), ()), is_finished=True)
    GOLDEN.write_text(json.dumps(msgspec.msgpack.encode(position).hex()) + "\n")
