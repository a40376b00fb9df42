"""Test a device with matrix products whose result is known, to find one that is wrong in the same
way each time.

The factors are 1 and -1, and a sum has 255 terms. Every partial sum is then exact even in bfloat16,
so no kernel, no order of additions and no model of device may give another result. The results are
odd, so none is a zero that would hide a wrong factor or sign.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch

from unbroken.compat.kernels import operator_named
from unbroken.training.integrity.twice import PRODUCTS

TRIALS = 32
_TILE = 32
_DEPTH = 256
_ACCELERATOR_TILES = 64
"""2048 rows and columns occupy all cores of a large GPU, and take 16 MiB in float32."""

_TOLERANCE = 2.0**-9
"""Far above the rounding of a kernel that only emulates its dtype."""


def wrong_answers(seen: Mapping[str, torch.dtype], device: torch.device, seed: int) -> torch.Tensor:
    """Test the products among these operators in their dtypes.

    Returns the number of wrong results, without waiting for the device.
    """
    generator = np.random.default_rng(seed)
    left = generator.choice([-1, 1], (_TILE, _DEPTH))
    right = generator.choice([-1, 1], (_DEPTH, _TILE))
    left[:, seed % _DEPTH] = 0
    arrays = left, right, left @ right
    wrong = torch.zeros((), dtype=torch.int32, device=device)
    # `torch.autocast` refuses a device that lacks it.
    with torch.no_grad(), torch._C._DisableAutocast():
        for name in PRODUCTS:
            if name in seen:
                tensors = [
                    torch.from_numpy(array).to(seen[name]).to(device, non_blocking=True)
                    for array in arrays
                ]
                wrong += _count_wrong(name, *tensors)
    return wrong


def _count_wrong(
    name: str, left: torch.Tensor, right: torch.Tensor, expected: torch.Tensor
) -> torch.Tensor:
    tiles = 2 if left.is_cpu else _ACCELERATOR_TILES
    inputs = [left.repeat(tiles, 1), right.repeat(1, tiles)]
    if "bmm" in name:
        inputs = [factor[None] for factor in inputs]
    if "add" in name:
        inputs.insert(0, left.new_zeros(tiles * _TILE))
    out = {"out": left.new_empty(0)} if name.endswith(".out") else {}
    operator = operator_named(name)

    def largest_error() -> torch.Tensor:
        result: torch.Tensor = operator(*inputs, **out).view(tiles, _TILE, tiles, _TILE)
        return result.sub_(expected[:, None]).abs_().max()

    errors = torch.stack([largest_error() for _ in range(TRIALS)])
    return TRIALS - (errors <= _TOLERANCE).sum()  # NaN is wrong too
