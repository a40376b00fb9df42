"""Extra state that a module serialises itself need not give the same bytes twice, as Transformer
Engine's does not.
"""

import pytest
import torch

import unbroken
from tests.rigs.extra_state import DelayedScaling
from unbroken.core.errors import CheckFailed
from unbroken.training.own_loops.loop_state import LoopState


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
