"""Check how work grows with input size by counting function calls, which does not depend on the
machine's load.

Work inside a single C function is not counted. `bench/overhead/bounds.py` measures the same
growth in seconds.
"""

from __future__ import annotations

import itertools
import sys
import threading
from collections.abc import Callable


def count_calls(action: Callable[[], object]) -> int:
    """Return the number of calls and returns in `action` and in the threads that it starts."""
    events = itertools.count()
    for module in (threading, sys):
        module.setprofile(lambda *_: next(events))
    try:
        action()
    finally:
        for module in (sys, threading):
            module.setprofile(None)
    return next(events)


def assert_linear(action: Callable[[int], object], size: int) -> None:
    """Assert that four times the size takes at most five times the calls."""
    action(size)  # imports and caches
    few, many = count_calls(lambda: action(size)), count_calls(lambda: action(4 * size))
    assert few < many <= 5 * few, f"{few} calls at size {size}, {many} at size {4 * size}"
