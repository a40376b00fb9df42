"""Noticing an update that `optimizer.step()` has not applied."""

import torch
from torch import nn

from unbroken.training.own_loops.updates import Updates


def iterate(model, bodies):
    """Return for each iteration whether it counts as an update. A body gets the optimizer."""
    optimizer, updates, found = torch.optim.SGD(model.parameters()), Updates(), []
    updates.watch([optimizer], bool)
    for body in bodies:
        updates.begin_iteration(is_declared=False)
        body(optimizer)
        found.append(updates.has_updated())
        updates.end_iteration()
        if found[-1]:
            updates.begin_step()
    updates.close()
    return found


def layers():
    return nn.Sequential(nn.Linear(40, 50), nn.Linear(50, 3))


def accumulate(_):
    pass


def step(optimizer):
    optimizer.step()


def replay(optimizer):
    """Like a CUDA graph, this advances no version counter."""
    for parameter in optimizer.param_groups[0]["params"]:
        parameter.data.numpy()[...] += 1


def test_a_replayed_update_is_noticed_also_after_eager_steps():
    assert iterate(layers(), [accumulate, replay, step, step, replay, accumulate, replay]) == [
        0,
        1,
        1,
        1,
        1,
        0,
        1,
    ]


def test_weights_that_are_written_while_gradients_accumulate_are_no_update():
    assert iterate(layers(), [accumulate, accumulate, step, replay, replay, step]) == [
        0,
        0,
        1,
        0,
        0,
        1,
    ]


def test_an_embedding_that_renormalises_itself_is_no_update():
    model = nn.Sequential(nn.Embedding(20, 30, max_norm=0.1), nn.Linear(30, 2))
    assert iterate(model, [lambda _: model(torch.arange(20)), step]) == [0, 1]
