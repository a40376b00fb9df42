"""The stored form of a loop's variables. `python -m tests.golden.test_loops` wrote loops.json."""

import argparse
import collections
import json
import random
from pathlib import Path

import msgspec
import numpy as np
import torch

from tests.rigs.loop_variables import Variables
from tests.scripts.unmodified.loops.common import plain
from unbroken.integrations.loops.graph import LoopGraph
from unbroken.integrations.loops.loader_registry import LOADERS
from unbroken.integrations.loops.position import Resume, position_of
from unbroken.integrations.loops.saving import capture

GOLDEN = Path(__file__).with_name("loops.json")


def before_the_loop():
    found = {
        "step": 0,
        "args": argparse.Namespace(rate=1.0),
        "rows": [[1], [2]],
        "dice": random.Random(0),
        "numbers": iter(range(9)),
    }
    known = LoopGraph(found, None)
    return known, Variables(known.variables)


def train(variables):
    variables["args"].rate = 0.5
    variables["rows"].reverse()
    variables["dice"].random(), next(variables["numbers"])
    recent = collections.deque([1.5], 2)
    meter = argparse.Namespace(
        recent=recent, counts=collections.defaultdict(list, a=[np.float32(2)]), folder=Path("out")
    )
    variables.update(
        step=1 << 70,
        batch=(torch.arange(3.0), range(2)),
        meter=meter,
        alias=recent,
        first=variables["rows"][0],
    )


def test_the_variables_of_the_first_release_are_restored():
    stored = json.loads(GOLDEN.read_text())
    (known, variables), (_, expected) = before_the_loop(), before_the_loop()
    train(expected)
    way = Resume(
        known,
        bytes.fromhex(stored["position"]),
        list(map(torch.tensor, stored["tensors"])),
        torch.device("cpu"),
    )
    way.restore_snapshot(variables)
    assert not way.missing and not LOADERS.mismatch
    LOADERS.remove()
    assert (
        variables["alias"] is variables["meter"].recent
        and variables["first"] is variables["rows"][0]
    )
    for one in (variables, expected):
        one.update(dice=one["dice"].random(), numbers=next(one["numbers"]))
    assert plain(variables) == plain(expected)


if __name__ == "__main__":
    known, variables = before_the_loop()
    train(variables)
    position, tensors = position_of(known, [], capture(known, variables.read()), is_finished=True)
    GOLDEN.write_text(
        json.dumps({"position": msgspec.msgpack.encode(position).hex(), "tensors": plain(tensors)})
        + "\n"
    )
