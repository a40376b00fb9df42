"""A restore never holds two optimizer states: it fills the tensors that the optimizer has, and
frees the others first.
"""

import weakref

import pytest
import torch
from torch import nn

from tests.rigs.resuming import differing
from tests.rigs.step_rank import pieces_of, stack_of
from unbroken.state import tensors


def trained(steps, kind=torch.optim.AdamW, memory_format=torch.contiguous_format):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(2, 3, 2), nn.Conv2d(3, 3, 2)).to(memory_format=memory_format)
    optimizer = kind(model.parameters())
    for _ in range(steps):
        model(torch.randn(1, 2, 4, 4)).square().sum().backward()
        optimizer.step()
    return stack_of(model, optimizer), optimizer


def addresses(optimizer):
    return [
        value.data_ptr()
        for p in optimizer.param_groups[0]["params"]
        for value in optimizer.state[p].values()
    ]


@pytest.mark.parametrize("memory_format", [torch.contiguous_format, torch.channels_last], ids=str)
def test_existing_state_is_filled_in_place(memory_format):
    saved = pieces_of(trained(1, memory_format=memory_format)[0])
    state, optimizer = trained(3, memory_format=memory_format)
    before = addresses(optimizer)
    state.restore(saved, own_streams=True)
    assert addresses(optimizer) == before
    assert not differing(pieces_of(state), saved)


def test_entries_that_share_a_tensor_get_their_own_values():
    saved = pieces_of(trained(1)[0])
    state, optimizer = trained(3)
    for parameter, values in optimizer.state.items():
        values["exp_avg"] = values["exp_avg_sq"] = parameter.detach()
    state.restore(saved, own_streams=True)
    assert not differing(pieces_of(state), saved)


def test_state_that_does_not_fit_is_freed_before_its_replacement_is_made(monkeypatch):
    saved = pieces_of(trained(1)[0])
    state, optimizer = trained(3)
    for values in optimizer.state.values():
        values["exp_avg"] = values["exp_avg"].double()
    del values
    old = [weakref.ref(values["exp_avg"]) for values in optimizer.state.values()]
    alive, read = [], tensors.read
    monkeypatch.setattr(
        tensors,
        "read",
        lambda *args, **kwargs: (
            alive.extend(ref() is not None for ref in old) or read(*args, **kwargs)
        ),
    )
    state.restore(saved, own_streams=False)
    assert alive and not any(alive)


class Paged(torch.optim.Optimizer):
    """Allocates and loads its state as the paged optimizers of bitsandbytes do, which need
    a GPU.
    """

    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.is_paged = True

    def get_state_buffer(self, p, dtype=torch.float32):
        buffer = torch.zeros_like(p, dtype=dtype)
        buffer.is_paged = True
        return buffer

    def step(self):
        for p in self.param_groups[0]["params"]:
            self.state[p].setdefault("state1", self.get_state_buffer(p)).add_(p.grad)

    def load_state_dict(self, state_dict):
        raise AssertionError("this would make a deep copy of the state")

    load_state_dict.__module__ = "bitsandbytes.optim.optimizer"


def test_paged_state_comes_back_in_paged_memory_without_a_deep_copy():
    saved = pieces_of(trained(2, Paged)[0])
    state, optimizer = trained(0, Paged)
    state.restore(saved, own_streams=True)
    assert [values["state1"].is_paged for values in optimizer.state.values()] == [True] * 4
    assert not differing(pieces_of(state), saved)
