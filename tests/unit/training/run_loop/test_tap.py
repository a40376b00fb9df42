"""Hashing gradients during the backward pass."""

import threading

import pytest
import torch

from tests.rigs.step_rank import adamw_stack_of
from unbroken.training.integrity.digests import combined, tensor_fingerprints
from unbroken.training.run_loop.verification import tap


@pytest.fixture
def model(monkeypatch):
    monkeypatch.setattr(tap, "BACKGROUND_BYTES", 64)  # the weights, but not the biases
    return torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8))


def test_a_gradient_is_hashed_while_backward_continues(model, monkeypatch):
    is_hashing, may_finish = threading.Event(), threading.Event()

    def held_back(tensors):
        is_hashing.set()
        assert may_finish.wait(30), "the backward pass waited for the hash"
        return tensor_fingerprints(tensors)

    def in_first_layer(gradient):
        assert is_hashing.wait(30), "the last layer's gradient is not being hashed"
        may_finish.set()

    monkeypatch.setattr(tap, "tensor_fingerprints", held_back)
    watcher = tap.GradientTap(adamw_stack_of(model), None)
    watcher.open()
    hidden = model[0](torch.ones(8))
    hidden.register_hook(in_first_layer)
    (loss := model[1](hidden).sum()).backward()
    assert watcher.read(loss) == combined(tensor_fingerprints(p.grad for p in model.parameters()))
    watcher.close()
    assert not any(p._post_accumulate_grad_hooks for p in model.parameters())


@pytest.mark.parametrize(
    "change",
    ["second backward", "in place", "replaced", "through .data after the script's own backward"],
)
def test_the_digest_is_that_of_the_final_gradients(model, change):
    watcher, weight = tap.GradientTap(adamw_stack_of(model), None), model[1].weight
    watcher.open()
    (loss := model(torch.ones(8)).sum()).backward()
    before = watcher.read(loss)
    if change == "second backward":
        model(torch.ones(8)).sum().backward()
    elif change == "in place":
        weight.grad.mul_(2)
    elif change == "replaced":
        weight.grad = weight.grad * 2
    else:
        _, loss = weight.grad.data.mul_(2), None
    assert (
        before
        != watcher.read(loss)
        == combined(tensor_fingerprints(p.grad for p in model.parameters()))
    )
    watcher.close()
