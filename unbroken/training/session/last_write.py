"""Wait for a run's last checkpoint when the process exits, so that the script's code after training
does not wait for slow storage.
"""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable

_pending: dict[tuple[int, str], Callable[[], None]] = {}


def wait_later(run: str, wait: Callable[[], None]) -> None:
    """Call `wait` when this process exits, or before it opens the same run again."""
    _pending[os.getpid(), run] = wait
    atexit.register(wait_now, run)


def wait_now(run: str) -> None:
    """Finish the wait for this run, if there is one. A forked child has none."""
    if (wait := _pending.pop((os.getpid(), run), None)) is not None:
        wait()
