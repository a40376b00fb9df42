"""Warn early if the final commit after a stop signal would not fit in the grace period.

That is the time between a scheduler's stop signal and its kill. In it, a job must finish its step,
take a snapshot and write it.
"""

from __future__ import annotations

import math

from unbroken.core.limits import GRACE_S
from unbroken.core.log import logger
from unbroken.core.ports import environment
from unbroken.core.protocol.messages import Committed
from unbroken.training.timing import Timings

SAVE_SHARE_OF_GRACE = 0.8
"""The share of the grace period for which a stop waits for the script's own saves. The agent writes
our checkpoint meanwhile.
"""

_MIN_STEPS = 4
"""The first steps may compile the model, so the median of a few is awaited."""


def grace_period_s() -> float:
    """Return the time between a stop signal and the kill, as the launcher has set it."""
    try:
        return float(environment("UNBROKEN_GRACE_S"))
    except ValueError:
        return GRACE_S


def grace_warning(*, step_s: float, stall_s: float, write_s: float, grace_s: float) -> str:
    """Return a warning if finishing a step, taking a snapshot and writing it take longer than
    `grace_s`, else "".
    """
    needed_s = step_s + stall_s + write_s
    if needed_s <= grace_s:
        return ""
    enough_s = math.ceil(needed_s + write_s)  # a checkpoint that is being written comes first
    return (
        f"a stop signal needs about {needed_s:.0f} s ({step_s:.1f} s to finish the step, "
        f"{stall_s + write_s:.1f} s to commit), but the grace period is {grace_s:g} s. A "
        "preemption would lose the steps since the last checkpoint. Set "
        f"UNBROKEN_GRACE_S={enough_s}, and have the scheduler send its signal at least that early"
    )


class GraceCheck:
    """Checks once, on rank 0, whether the measured step and checkpoint fit in the grace period."""

    def __init__(self) -> None:
        self._is_done = False

    def review(self, committed: Committed | None, timings: Timings) -> None:
        """Log the warning if it is due. Call at each boundary."""
        if self._is_done or committed is None:
            return
        seen = timings.observed(0, 0, min_stalls=1)
        if seen is None or len(timings.ends_s) < _MIN_STEPS:
            return
        self._is_done = True
        if text := grace_warning(
            step_s=seen.step_s,
            stall_s=seen.stall_s,
            write_s=committed.seconds,
            grace_s=grace_period_s(),
        ):
            logger.warning(text)
