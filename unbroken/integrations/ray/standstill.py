"""Decide whether a phase of verl's loop hangs, such as the rollout or the policy's update.

The phases of a step differ too much for one limit, so each learns its own from the longest time
that it has gone without progress. The limit is far longer while a Ray actor uses the CPU. There
still is one, because that actor may only be spinning in a collective.
"""

from __future__ import annotations

from collections.abc import Hashable

from unbroken.core.limits import STEP_TIMEOUT_S

FACTOR = 20.0
"""A phase hangs if nothing arrives for this many times its longest earlier wait."""
IDLE_FLOOR_S = 300.0
"""A reward or a tool may wait this long for a service, although it has never done so before."""

BUSY_FLOOR_S = 3 * STEP_TIMEOUT_S


class Standstill:
    """Measures the time without progress, for `verl/watch.py`.

    Call `mark` when a phase begins or ends, and `is_overdue_after` periodically. It reads no clock.

    Args:
        timeout_s: The user's limit for the time without progress, or None to learn it.

    Attributes:
        lasted_s: The time since the last progress.
    """

    def __init__(self, timeout_s: float | None) -> None:
        self.lasted_s = 0.0
        self._idle_s = 0.0
        self._timeout_s = timeout_s
        self._phase = ""
        self._progress: Hashable = None
        self._longest_s: dict[str, float] = {}
        self._has_ended: set[str] = set()

    def mark(self, phase: str, progress: Hashable = None) -> None:
        """Note where the controller is. A change of either argument is progress."""
        if (phase, progress) == (self._phase, self._progress):
            return
        self.progressed()
        if phase != self._phase:
            self._has_ended.add(self._phase)
        self._phase = phase
        self._progress = progress

    def progressed(self) -> None:
        """Note progress within the phase, such as a generated token."""
        self._longest_s[self._phase] = max(self.lasted_s, self._longest_s.get(self._phase, 0.0))
        self.lasted_s = self._idle_s = 0.0

    def is_overdue_after(self, seconds: float, *, is_busy: bool) -> bool:
        """Let `seconds` pass, and return True if the phase hangs. `is_busy`: an actor computed."""
        self.lasted_s += seconds
        self._idle_s = 0.0 if is_busy else self._idle_s + seconds
        if self._timeout_s:
            return self.lasted_s > self._timeout_s
        learned_s = FACTOR * self._longest_s.get(self._phase, 0.0)
        # A phase that has never ended has learned nothing yet, so it gets a step's whole timeout.
        floor_s = IDLE_FLOOR_S if self._phase in self._has_ended else STEP_TIMEOUT_S
        is_idle_too_long = self._idle_s > max(floor_s, learned_s)
        return is_idle_too_long or self.lasted_s > max(BUSY_FLOOR_S, learned_s)
