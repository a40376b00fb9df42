"""The last checkpoints that are still being written while a script goes on after its training.

A script that then reads its run, as for an export, must not get an older step.
"""

from __future__ import annotations

import os
from collections.abc import Callable

AWAITED: dict[tuple[int, str], Callable[[], None]] = {}
"""What waits for each write, by process and run. A forked child inherits none."""


def await_last_writes() -> None:
    """Wait until this process's finished trainings are stored. Raises GaveUp if one cannot be."""
    for (pid, _), wait in list(AWAITED.items()):
        if pid == os.getpid():
            wait()
