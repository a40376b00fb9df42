"""With CUDA graphs from `torch.compile`, the next forward pass overwrites the gradients.

A look-alike does that here.
"""

import sys
from types import SimpleNamespace

import torch
from torch import nn

from tests.rigs.step_rank import CPU, stack_of, step
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.run_loop.step.update import Update


class Graphed(torch.autograd.Function):
    @staticmethod
    def forward(ctx, weight, x, pool):
        ctx.x, ctx.pool = x, pool.fill_(float("nan"))
        return weight @ x

    @staticmethod
    def backward(ctx, gradient):
        return ctx.pool.copy_(gradient * ctx.x).detach(), None, None


def test_gradients_of_earlier_units_survive_the_next_forward_pass(monkeypatch):
    monkeypatch.setitem(
        sys.modules,
        "torch._inductor.cudagraph_trees",
        SimpleNamespace(get_manager=lambda *_, **__: object()),
    )
    model, pool, exchange = nn.ParameterList([torch.zeros(4)]), torch.empty(4), Exchange(CPU)
    update = Update(stack_of(model, torch.optim.SGD(model.parameters(), lr=4)), 4, exchange)
    step(update, exchange, lambda unit: Graphed.apply(model[0], torch.eye(4)[unit] * unit, pool), 4)
    update.close()
    assert model[0].tolist() == [0, -1, -2, -3]
