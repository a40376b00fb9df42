"""Name the parts of a restore that a user may choose to do without.

    restore_value("the callback EarlyStopping", lambda: callback.load_state_dict(saved))

If that call raises, the job stops with this name, unless the option `if_changed` has the word
"lost". Restore code outside such a call cannot be left out, just like the weights.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Protocol

from unbroken.core.restarts.step_down import StepDown


class PartRunner(Protocol):
    """Decides whether a part runs, and what its error means: see `own_loops/restore_errors.py`."""

    def run(self, part: StepDown, action: Callable[[], object]) -> bool: ...

    def is_left_out(self, part: StepDown) -> bool: ...


TRAINING_DATA = StepDown("data", "the training data")
"""The position of a trainer's loader."""

_runners: list[PartRunner] = []
"""Empty unless a run follows a script's or trainer's loop. Errors then propagate unchanged."""


def restore_value(name: str, action: Callable[[], object]) -> bool:
    """Call `action`, which restores one value, callback or attribute. False if that has failed.

    Args:
        name: Completes "the restore of ...". It must be the same at each start and on all ranks.
        action: If it fails, the value must remain usable as the set-up has made it.
    """
    return run_part(StepDown("value", name), action)


def run_part(part: StepDown, action: Callable[[], object]) -> bool:
    """Like `restore_value`, for a part of any level."""
    if _runners:
        return _runners[-1].run(part, action)
    action()
    return True


def is_left_out(part: StepDown) -> bool:
    """Return True if this start does without the part."""
    return bool(_runners) and _runners[-1].is_left_out(part)


@contextlib.contextmanager
def parts_run_by(runner: PartRunner) -> Iterator[None]:
    """Hand all parts to `runner` until the block ends."""
    _runners.append(runner)
    try:
        yield
    finally:
        _runners.remove(runner)
