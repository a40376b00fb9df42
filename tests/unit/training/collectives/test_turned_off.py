"""The notice that a rank has turned unbroken off, in a store that a stranger can write to."""

import torch
from torch.distributed import HashStore

import unbroken
from unbroken.training.collectives.turned_off import has_turned_off, post_notice


def test_only_a_rank_can_post_the_notice(tmp_path):
    model = torch.nn.Linear(2, 1)
    run = unbroken.follow(tmp_path, model=model, optimizer=torch.optim.SGD(model.parameters()))
    for _ in run.steps(1):
        exchange = run._loop.session.exchange.as_connected()
        run.step()
    exchange.store = HashStore()
    exchange.store.add("turned off", 1)
    assert not has_turned_off(exchange)
    assert post_notice(exchange) and has_turned_off(exchange)
