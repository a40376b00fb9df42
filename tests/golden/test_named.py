"""The stored form of `/loader/named`. `python -m tests.golden.test_named` wrote named.json."""

import json
from pathlib import Path
from types import SimpleNamespace

import torch

from unbroken.state.discovery.graph import ObjectGraph
from unbroken.state.discovery.in_place import content_of, restore_content

GOLDEN = Path(__file__).with_name("named.json")


def test_the_stored_state_of_a_hook_is_restored():
    stored = json.loads(GOLDEN.read_text())
    stored["node"] = bytes.fromhex(stored["node"])
    stored["tensors"] = list(map(torch.tensor, stored["tensors"]))
    live = SimpleNamespace(iteration=0, errors={})
    assert restore_content(ObjectGraph(), stored, live, torch.device("cpu")) is live
    assert (live.iteration, live.errors[0].tolist()) == (7, [0.5, 1.5])


if __name__ == "__main__":
    state = SimpleNamespace(iteration=7, errors={0: torch.tensor([0.5, 1.5])})
    content = content_of(ObjectGraph(), "hook", state)
    content["node"] = content["node"].hex()
    content["tensors"] = [tensor.tolist() for tensor in content["tensors"]]
    GOLDEN.write_text(json.dumps(content) + "\n")
