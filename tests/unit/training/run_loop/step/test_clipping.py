"""The clip norms, against PyTorch."""

import math

import pytest
import torch

from unbroken.training.collectives.exchange import Exchange
from unbroken.training.run_loop.step.clipping import Clipper, integer_norm


def test_the_norm_has_torchs_bits_and_older_runs_keep_theirs():
    exchange, differed = Exchange(torch.device("cpu")), False
    parameters = [
        torch.nn.Parameter(torch.ones(5, dtype=dtype))
        for dtype in [torch.float32] * 9 + [torch.bfloat16] * 3
    ]
    for seed in range(100):
        torch.manual_seed(seed)
        for parameter in parameters:
            parameter.grad = torch.randn_like(parameter)
        old, new = (Clipper(exchange, version).clip(parameters, 1e9) for version in (1, 2))
        assert new == torch.nn.utils.clip_grad_norm_(parameters, 1e9)
        assert old == torch.stack([parameter.grad.norm() for parameter in parameters]).norm()
        differed |= bool(old != new)
    assert differed


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
@pytest.mark.parametrize("scale", [1e-30, 1.0, 1e25])
def test_the_integer_norm_is_accurate_and_ignores_order_and_partition(dtype, scale):
    torch.manual_seed(0)
    values = (torch.randn(150_001) * (2 * torch.randn(150_001)).exp() * scale).to(dtype)
    norm = integer_norm([values])
    assert math.isclose(
        norm, values.double().norm(), rel_tol=1e-11 if dtype is torch.float64 else 2e-7
    )
    for num_cuts in (1, 7, 300):
        cuts = torch.randint(len(values), (num_cuts,)).sort().values
        assert integer_norm(values[torch.randperm(len(values))].tensor_split(cuts)) == norm


@pytest.mark.parametrize("value", [0.0, -3.0, -math.inf, math.nan, -math.nan])
def test_the_integer_norm_of_equal_and_non_finite_elements(value):
    sent = []
    parts = [torch.empty(0), torch.full((400, 400), value).T, torch.zeros((), dtype=torch.float16)]
    norm = integer_norm(parts, lambda tensor, _: sent.append(tensor.nbytes))
    torch.testing.assert_close(norm, torch.tensor(400 * abs(value)), equal_nan=True)
    assert sent == [8, 24]


def test_the_integer_norm_keeps_its_bits_and_never_reads_from_the_device():
    assert (
        float(integer_norm([torch.arange(-500, 777, dtype=torch.float64) / 7])).hex()
        == "0x1.f65c8e6a69203p+10"
    )
    assert float(integer_norm([torch.arange(-500.0, 777) / 7])).hex() == "0x1.f65c8e0000000p+10"
    assert integer_norm([torch.empty(9, device="meta")]).is_meta
