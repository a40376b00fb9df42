"""How fast a rank computes, apart from the time for which it waits for other ranks.

Workers measure it (`training/pace.py`), and the leader uses it to replace a slow device or node.
"""

from __future__ import annotations

import math

from msgspec import Struct

TOLERANCE = 0.2
SHARE_TOLERANCE = 0.05


class Pace(Struct, frozen=True, array_like=True):
    """One rank's measurements over the last `window_s`.

    Attributes:
        forward_share: The share of its steps' time in which the host ran the model's own code.
        units: Its micro-batches per step.
        probe_s: The time that its accelerator needs for a fixed matrix product, or 0 on a CPU.
        left_s: The time until the run's last step, if that is known.
        step_s: The mean time of its steps.
        write_s: How long a checkpoint is expected to take, or 0 while that is unknown.
    """

    window_s: float
    forward_share: float
    units: int = 1
    probe_s: float = 0.0
    left_s: float | None = None
    step_s: float = 0.0
    write_s: float = 0.0

    def is_close_to(self, other: Pace) -> bool:
        """Return True if the leader need not hear of the difference."""
        times = (
            (self.window_s, other.window_s),
            (self.probe_s, other.probe_s),
            (self.left_s or 0, other.left_s or 0),
        )
        is_same_share = (
            abs(self.forward_share - other.forward_share) <= SHARE_TOLERANCE
            and self.units == other.units
        )
        # Only a preemption needs `step_s` and `write_s`, so a second more or less does not matter.
        stop_s, other_stop_s = self.step_s + self.write_s, other.step_s + other.write_s
        is_same_stop = bool(self.write_s) == bool(other.write_s) and math.isclose(
            stop_s, other_stop_s, rel_tol=TOLERANCE, abs_tol=1
        )
        return (
            is_same_share
            and is_same_stop
            and all(math.isclose(first, second, rel_tol=TOLERANCE) for first, second in times)
        )
