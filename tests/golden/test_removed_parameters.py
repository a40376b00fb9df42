"""The stored form of an optimizer that holds parameters which have left the model.

`python -m tests.golden.test_removed_parameters` wrote removed_parameters.json.
"""

import json
from pathlib import Path

import torch
from torch import nn

from tests.rigs.step_rank import stack_of

GOLDEN = Path(__file__).with_name("removed_parameters.json")


def stored_names():
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    state = stack_of(model, torch.optim.Adam(model.parameters()))
    model[0] = nn.Linear(2, 2)
    return json.loads(state.naming())["optimizer_order"]


def test_they_are_named_by_their_positions():
    assert stored_names() == json.loads(GOLDEN.read_text())


if __name__ == "__main__":
    GOLDEN.write_text(json.dumps(stored_names()) + "\n")
