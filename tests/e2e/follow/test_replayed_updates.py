"""A loop that prefetches its batch and updates the weights without `optimizer.step()` resumes to
the plain loop's bits.
"""

import pytest
import torch

import unbroken
from tests.scripts.plain_loops import Killed, bits


def train(directory, *, kill_at=None, declared=None, update=True):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 1))
    optimizer, own = torch.optim.SGD(model.parameters()), {"batch": torch.randn(2, 4)}
    run = directory and unbroken.follow(
        directory, model=model, optimizer=optimizer, rank_extras=own, lose_at_most="2 steps"
    )
    first = run and run.completed
    for step in run.steps(7) if run else range(7):
        if step == kill_at:
            raise Killed
        optimizer.zero_grad()
        loss = model(own["batch"]).square().mean()
        own["batch"] = torch.randn(2, 4)
        loss.backward()
        for parameter in model.parameters() if update else ():
            parameter.data -= 0.1 * parameter.grad
        if run:
            run.step(loss, updated=declared)
    return first, bits(model)


@pytest.mark.long
@pytest.mark.checkpoints_only
@pytest.mark.parametrize("declared", [None, True])
def test_I13_updates_that_are_noticed_or_declared_are_saved(directory, declared):
    with pytest.raises(Killed):
        train(directory, kill_at=5, declared=declared)
    assert train(directory, declared=declared) == (4, train(None)[1])
    assert unbroken.open(directory).certify().final_step == 7


def test_I21_a_loop_without_any_update_is_told_so(directory, monkeypatch, capsys):
    monkeypatch.setitem(unbroken.follow.__globals__, "MAX_ITERATIONS", 5)
    train(directory, update=False)
    assert (
        "not protected since step 0: no update of the weights was seen in 5 iterations"
        in capsys.readouterr().err
    )
