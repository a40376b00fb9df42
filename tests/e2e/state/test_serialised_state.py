"""Extra state that a module serialises itself need not give the same bytes twice, as Transformer
Engine's does not.
"""

import io
import itertools
import pickle

import pytest
import torch
from torch import nn

import unbroken
from unbroken.core.errors import CheckFailed
from unbroken.training.own_loops.loop_state import LoopState

_calls = itertools.count()


def as_tensor(data):
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


FORMATS = {
    "pickle": (
        lambda amax: as_tensor(pickle.dumps(amax)),
        lambda state: pickle.loads(state.numpy().tobytes()),
    ),
    "stream": (lambda amax: io.BytesIO(pickle.dumps(amax)), pickle.load),
    "stamped": (lambda amax: {"amax": amax, "stamp": next(_calls)}, lambda state: state["amax"]),
    "lossy": (lambda amax: {"amax": amax}, lambda state: state["amax"].half().float()),
}


class DelayedScaling(nn.Linear):
    def __init__(self, format):
        super().__init__(4, 4)
        self.amax, self.kept, (self.dump, self.load) = torch.ones(1), [], FORMATS[format]

    def forward(self, x):
        y = super().forward(x) / self.amax
        self.amax = 0.9 * self.amax + 0.1 * x.abs().max()
        return y

    def get_extra_state(self):
        self.kept.append(self.amax.clone())  # at another address each time
        return self.dump(self.kept[-1])

    def set_extra_state(self, state):
        self.amax = self.load(state)


def train(folder, format, steps):
    torch.manual_seed(0)
    model = DelayedScaling(format)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = folder and unbroken.follow(folder, model=model, optimizer=optimizer)
    for _ in run.steps(steps) if run else range(steps):
        optimizer.zero_grad()
        model(torch.randn(2, 4)).square().mean().backward()
        optimizer.step()
    return model.weight


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("format", ["pickle", "stream", "stamped", "lossy"])
def test_a_resume_ends_in_the_bits_of_plain_pytorch(tmp_path, format):
    train(tmp_path, format, 2)
    assert torch.equal(train(tmp_path, format, 4), train(None, format, 4))


def test_load_code_that_changes_plain_values_is_still_found(tmp_path, monkeypatch):
    # Discovery would put the exact value back.
    monkeypatch.setattr(LoopState, "_track_held", lambda *_: None)
    train(tmp_path, "lossy", 2)
    with pytest.raises(CheckFailed, match="changed its state while being loaded"):
        train(tmp_path, "lossy", 4)
