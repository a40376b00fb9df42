"""Each of torch's ways to clip shows the norm from before the clipping, which a spike raises."""

import sys
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from unbroken.training.own_loops.gradient_norm import GradientNorm


def in_two_calls(weight):
    norm = torch.nn.utils.get_total_norm([weight.grad])
    torch.nn.utils.clip_grads_with_norm_([weight], 1.0, norm)


def as_fsdp1(weight):
    sys.modules["torch.distributed.fsdp"].FullyShardedDataParallel().clip_grad_norm_(weight)


class ShardedModel:
    """A look-alike of FSDP1's wrapper, which computes the norm without torch's function."""

    def clip_grad_norm_(self, weight):
        norm = weight.grad.norm()
        weight.grad /= norm
        return norm


@pytest.mark.parametrize(
    "clip",
    [lambda weight: torch.nn.utils.clip_grad_norm_([weight], 1.0), in_two_calls, as_fsdp1],
)
def test_the_norm_is_the_one_before_clipping(monkeypatch, clip):
    fsdp = SimpleNamespace(FullyShardedDataParallel=ShardedModel)
    weight = torch.nn.Parameter(torch.zeros(2))
    optimizer = torch.optim.SGD([weight])
    monkeypatch.setitem(sys.modules, "torch.distributed.fsdp", fsdp)
    parts = SimpleNamespace(stages=None, engines={}, optimizers={"": optimizer})
    watch = GradientNorm(SimpleNamespace(parts=parts, is_sharded=False), 0, 1, mock.MagicMock())
    watch.install()
    try:
        watch.begin()
        weight.grad = torch.tensor([30.0, 40.0])
        clip(weight)
        optimizer.step()
        assert watch.take(weight.device) == 50
    finally:
        watch.close()
