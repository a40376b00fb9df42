"""Partial sums with a separate power-of-two exponent, so that units can be weighted by token count.

The power of two in a unit's weight is not multiplied into its loss, where it would overflow half
precision and disturb a GradScaler. Each sum carries it as `shift`. Before two sums are added, the
one with the smaller shift is scaled down, which is exact.

The rest of the weight is applied to the loss, because weighting the gradients would take four more
passes over them.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import torch

from unbroken.training.run_loop.step.flat import Sums

NO_SHIFT = -(1 << 12)
"""The shift of a unit of weight 0.

Every other shift is larger, and 2 to this power underflows to 0.
"""


class Partial(NamedTuple):
    """The contribution of some units to the step, which is `sums` times 2^shift."""

    shift: int
    sums: Sums


def shift_of(weight: int, samples: int) -> int:
    """Return the exponent of the largest power of two <= weight / samples.

    That factor is kept out of the unit's loss. For 3,000 tokens in 8 samples it is 256, or 2^8.
    """
    if weight < 1:
        return NO_SHIFT
    samples = max(samples, 1)
    shift = weight.bit_length() - samples.bit_length()
    return shift if weight << max(-shift, 0) >= samples << max(shift, 0) else shift - 1


def add(left: Partial, right: Partial) -> Partial:
    """Add `right` to `left` in place.

    Costs one addition, and a pass over one side if the shifts differ.
    """
    shift = max(left.shift, right.shift)
    for side in (left, right):
        if side.shift < shift and (values := [value for value in side.sums if value is not None]):
            torch._foreach_mul_(values, math.ldexp(1.0, side.shift - shift))
    return Partial(shift, _add(left.sums, right.sums))


def _add(left: Sums, right: Sums) -> Sums:
    """Add elementwise.

    None counts as +0.0, so the result does not depend on which side lacks a value.
    """
    ours: list[torch.Tensor] = []
    theirs: list[torch.Tensor] = []
    alone: list[torch.Tensor] = []
    for a, b in zip(left, right, strict=True):
        if a is not None and b is not None:
            ours.append(a)
            theirs.append(b)
        elif a is not None or b is not None:
            alone.append(a if a is not None else b)  # type: ignore[arg-type]
    if ours:
        torch._foreach_add_(ours, theirs)
    if alone:
        torch._foreach_add_(alone, 0.0)  # -0.0 becomes +0.0, as in the sum with a zero
    return [b if a is None else a for a, b in zip(left, right, strict=True)]
