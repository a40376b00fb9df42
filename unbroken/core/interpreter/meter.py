"""Measure what unbroken takes from the training thread (I30).

Every hook that runs during training is wrapped in `metered`, and whatever it calls of the script or
a library in `unmetered`. There is one meter, and not one for each run, because some hooks are
installed before any run is opened.

Hooks count with their CPU time. Wall time would include the waits for the device and for slower
ranks, which the script has too. A snapshot's stall counts with its wall time.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from types import FunctionType, MethodType
from typing import Any, ParamSpec, TypeVar

from unbroken.core.ports import COST_CLOCK

P = ParamSpec("P")
T = TypeVar("T")


class CostMeter(threading.local):
    """The seconds that the calling thread has lost so far.

    Attributes:
        steps_s: The time in hooks, apart from snapshots.
        snapshots_s: The time of boundaries, with step records, snapshots and waits for them.
        began_s: The thread's CPU time when the running hook began, or None outside hooks.
    """

    def __init__(self) -> None:
        self.steps_s = 0.0
        self.snapshots_s = 0.0
        self.began_s: float | None = None

    @property
    def total_s(self) -> float:
        """The time in hooks and at boundaries."""
        return self.steps_s + self.snapshots_s

    def stall(self, work: Callable[[], T]) -> T:
        """Run the part of a hook that takes a snapshot, or waits for one."""
        cpu_s = COST_CLOCK.thread_time()
        began_s = COST_CLOCK.monotonic()
        result = work()
        self.snapshots_s += COST_CLOCK.monotonic() - began_s
        if self.began_s is not None:
            self.began_s += COST_CLOCK.thread_time() - cpu_s  # or the hook would count it again
        return result

    def add(self, seconds: float) -> None:
        """Count time that another thread or the agent has taken from training."""
        self.snapshots_s += seconds


METER = CostMeter()


def metered(hook: Callable[P, T]) -> Callable[P, T]:
    """Return a hook whose time counts. It may call other hooks."""

    @functools.wraps(hook)
    def measured(*args: P.args, **kwargs: P.kwargs) -> T:
        if METER.began_s is not None:
            return hook(*args, **kwargs)
        METER.began_s = COST_CLOCK.thread_time()
        try:
            return hook(*args, **kwargs)
        finally:
            if METER.began_s is not None:  # a KeyboardInterrupt may have cut `unmetered` short
                METER.steps_s += COST_CLOCK.thread_time() - METER.began_s
                METER.began_s = None

    return measured


def unmetered(function: Callable[P, T]) -> Callable[P, T]:
    """Return a function whose time does not count when a hook calls it."""

    @functools.wraps(function)
    def left_out(*args: P.args, **kwargs: P.kwargs) -> T:
        if METER.began_s is None:
            return function(*args, **kwargs)
        METER.steps_s += COST_CLOCK.thread_time() - METER.began_s
        METER.began_s = None
        try:
            return function(*args, **kwargs)
        finally:
            METER.began_s = COST_CLOCK.thread_time()

    return left_out


unmetered_next: Callable[..., Any] = unmetered(next)
"""For a hook that reads the script's loader, sampler or dataset."""

UNMETERED_CODE = unmetered_next.__code__
"""In a traceback, the frames below this one do the script's work."""


def decorated(value: Any, decorator: Callable[[Any], Any]) -> Any:
    """Apply `metered` or `unmetered` to an attribute's value, if it is Python code.

    A bound method stays one, so that a class which stores it does not bind it again.
    """
    if isinstance(value, MethodType):
        return MethodType(decorator(value.__func__), value.__self__)
    return decorator(value) if isinstance(value, FunctionType) else value
