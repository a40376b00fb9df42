"""Tell the user, long before a failure, of a variable that no restart could assign."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from unbroken.core.log import logger
from unbroken.integrations.loops.levels import Level
from unbroken.integrations.loops.saving import Capture
from unbroken.worker.attach.wrapping import process_rank

CANNOT_RESUME = (
    "WARNING: the job cannot resume from step {step}: the loop reads {name}, which an earlier "
    "iteration has created and which cannot be saved. Create it before the loop or at the start "
    "of each epoch. Without an edit, leave out --loops, and use the program's own checkpoints"
)


class UnrestorableVariableWarning:
    """Reports each variable once."""

    def __init__(self) -> None:
        self.names: set[str] = set()
        self._first_seen: dict[str, tuple[int, int]] = {}

    def check(
        self, now: Capture, from_set_up: Mapping[str, Any], levels: Sequence[Level], step: int
    ) -> None:
        """Call with each capture between two steps."""
        bound = set(from_set_up).union(*(level.assigned for level in levels))
        for name, identity in now.unrestorable.items():
            if self._first_seen.get(name, (0, 0))[0] != identity:
                self._first_seen[name] = identity, step
            # A timer or a thread that each iteration makes under a condition only seems to be read.
            is_carried = name in now.unsaved or self._first_seen[name][1] < step
            if is_carried and name not in bound and name not in self.names:
                self.names.add(name)
                if process_rank() == 0:
                    logger.warning(CANNOT_RESUME.format(step=step, name=name))
