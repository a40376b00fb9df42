"""Test a device with matrix products whose result is known.

Computing a result twice cannot find a device that is wrong in the same way each time. This test
can.

The factors are 1 and -1, and a sum has 255 terms. Every partial sum is then exact even in bfloat16,
so no kernel, no order of additions and no model of device may give another result. The results are
odd, so none is a zero that would hide a wrong factor or sign.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch

from unbroken.compat.kernels import operator_named
from unbroken.training.integrity.recomputation import PRODUCTS

TRIALS = 32
"""How often each operator is run in one test."""

_TILE_SIZE = 32
"""The rows and columns of the product that the host computes. The device repeats this tile."""

_INNER_SIZE = 256
_CPU_TILES = 2
_ACCELERATOR_TILES = 64
"""2048 rows and columns occupy all cores of a large GPU, and take 16 MiB in float32."""

_TOLERANCE = 2.0**-9
"""Far above the rounding of a kernel that only emulates its dtype."""


def wrong_answers(seen: Mapping[str, torch.dtype], device: torch.device, seed: int) -> torch.Tensor:
    """Run the test, and return the number of wrong trials as a tensor, without waiting for the
    device.

    Args:
        seen: The operators that the job has run, each with its dtype. Only the matrix products
            among them are tested.
        seed: Chooses the factors.
    """
    generator = np.random.default_rng(seed)
    left = generator.choice([-1, 1], (_TILE_SIZE, _INNER_SIZE))
    right = generator.choice([-1, 1], (_INNER_SIZE, _TILE_SIZE))
    # One column of zeros leaves 255 terms in each sum, which is an odd number.
    left[:, seed % _INNER_SIZE] = 0
    arrays = left, right, left @ right
    wrong = torch.zeros((), dtype=torch.int32, device=device)
    # Autocast would change the dtype. `torch.autocast(enabled=False)` cannot turn it off here,
    # because it refuses a device that has no autocast.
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
    """Run the operator `name` on tiled factors, and count the trials that miss `expected`."""
    tiles = _CPU_TILES if left.is_cpu else _ACCELERATOR_TILES
    inputs = [left.repeat(tiles, 1), right.repeat(1, tiles)]
    # `bmm` and `baddbmm` take batches of matrices.
    if "bmm" in name:
        inputs = [factor[None] for factor in inputs]
    # `addmm` and `baddbmm` take a summand before the factors.
    if "add" in name:
        inputs.insert(0, left.new_zeros(tiles * _TILE_SIZE))
    out = {"out": left.new_empty(0)} if name.endswith(".out") else {}
    operator = operator_named(name)

    def largest_error() -> torch.Tensor:
        result: torch.Tensor = operator(*inputs, **out).view(tiles, _TILE_SIZE, tiles, _TILE_SIZE)
        return result.sub_(expected[:, None]).abs_().max()

    errors = torch.stack([largest_error() for _ in range(TRIALS)])
    return TRIALS - (errors <= _TOLERANCE).sum()  # NaN is wrong too
