"""Limit the optional checks of a step, such as our own gradient norm, to a share of the time."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from unbroken.core.ports import COST_CLOCK, Clock

CHECK_SHARE = 0.001
"""The checks' share of the training time. It is part of the 1 % that all our work may take."""

ALLOWANCE_S = 0.1
"""The checks may cost this much more, so that a small model is checked in every step."""

DEVICE_BYTES_PER_S = 1e12
"""The assumed speed of a pass over an accelerator's memory, which the host cannot time without a
wait.
"""


class CheckBudget:
    """The time that one rank may still spend on optional checks, as a token bucket.

    A check may overdraw it. After an overdraft of 10 ms, the next check waits for 10 s.
    """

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
