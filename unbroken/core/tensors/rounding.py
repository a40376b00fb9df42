"""Tell the rounding of nondeterministic kernels from lost state and from a faulty device.

For example, a step that is repeated after a resume has a slightly different loss than before.
"""

from __future__ import annotations

TOLERANCE = 0.01
"""The relative difference allowed for a few steps after two computations had the same state."""

FORWARD_TOLERANCE = 0.001
"""The relative difference allowed in a loss that is computed from the very same weights.

It is usually equal, but cuDNN may choose other kernels in each process.
"""

NOISE_FACTOR = 10.0


def is_rounding(
    difference: float, *, scale: float = 0.0, noise: float = 0.0, tolerance: float = TOLERANCE
) -> bool:
    """Return True if kernels can explain the difference between two results.

    Args:
        scale: The size of what was computed.
        noise: The difference between two results that are known to have had the same inputs.
    """
    return abs(difference) <= max(tolerance * scale, NOISE_FACTOR * noise)


def relative_gap(one: float, other: float) -> float:
    """Return the difference of two numbers as a share of the larger one."""
    return 0.0 if one == other else abs(one - other) / (max(abs(one), abs(other)) or 1.0)


def are_close(one: float, other: float, tolerance: float = TOLERANCE) -> bool:
    """Like `is_rounding`, for two numbers."""
    scale = min(abs(one), abs(other))
    return one == other or is_rounding(one - other, scale=scale, tolerance=tolerance)
