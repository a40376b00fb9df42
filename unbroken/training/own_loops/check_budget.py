"""Limit the checks that no resume needs to a share of the training time."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from unbroken.core.ports import COST_CLOCK, Clock

CHECK_SHARE = 0.001
"""Their part of the 1 % that all our work may take."""

ALLOWANCE_S = 0.1
"""What they may cost beyond that share, so that a small model is checked in every step."""

DEVICE_BYTES_PER_S = 1e12
"""The assumed speed of a pass over an accelerator's memory, which the host cannot time without a
wait.
"""


class CheckBudget:
    """A token bucket of one rank. A check that overdraws it is paid off before the next."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._left_s = ALLOWANCE_S
        self._looked_s = clock.monotonic()

    def has_time_left(self) -> bool:
        """Return True if the training so far has paid for the checks so far."""
        now_s = self._clock.monotonic()
        self._left_s = min(ALLOWANCE_S, self._left_s + CHECK_SHARE * (now_s - self._looked_s))
        self._looked_s = now_s
        return self._left_s > 0

    @contextlib.contextmanager
    def spending(self, device_bytes: int = 0) -> Iterator[None]:
        """Charge the block's CPU time, and that of an accelerator for reading so many bytes."""
        began_s = COST_CLOCK.thread_time()
        yield
        self._left_s -= COST_CLOCK.thread_time() - began_s + device_bytes / DEVICE_BYTES_PER_S
