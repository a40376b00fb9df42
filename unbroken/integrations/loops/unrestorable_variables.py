"""Warn, long before a failure, of a variable that would make every restart fail.

    for step in range(num_steps):
        if step == 0:
            batches = make_batches()     # a generator, which cannot be saved
        batch = next(batches)

A restart skips step 0, so nothing would assign `batches`, and the script would raise `NameError`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from unbroken.core.journal.inexact import Finding
from unbroken.integrations.loops.levels import Level
from unbroken.integrations.loops.saving import Capture
from unbroken.training.session.decision import warn_of
from unbroken.worker.attach.wrapping import process_rank

CANNOT_RESUME = (
    "the job cannot resume from step {step}: the loop reads {name}, which an earlier "
    "iteration has created and which cannot be saved"
)
ADVICE = (
    "Create it before the loop or at the start of each epoch. Without an edit, add --no-loops, and "
    "use the program's own checkpoints"
)


class _Sighting(NamedTuple):
    """The id of a variable's current value, and the step at which that value was first seen."""

    value_id: int
    step: int


class UnrestorableVariableWarning:
    """Finds the variables that a restart can neither restore nor create, and warns once of each.

    Attributes:
        names: The variables that have been reported.
    """

    def __init__(self) -> None:
        self.names: set[str] = set()
        self._first_seen: dict[str, _Sighting] = {}

    def check(
        self, now: Capture, from_set_up: Mapping[str, Any], levels: Sequence[Level], step: int
    ) -> None:
        """Look for such variables. Call with each capture that is taken between two steps.

        Args:
            now: The capture.
            from_set_up: The variables that the code before the outermost loop assigns.
            levels: The running loops, which know what the code before each of them assigns.
            step: The number of finished steps.
        """
        bound = set(from_set_up).union(*(level.assigned for level in levels))
        for name, identity in now.unrestorable.items():
            if name not in self._first_seen or self._first_seen[name].value_id != identity:
                self._first_seen[name] = _Sighting(identity, step)
            # A timer or a thread that each iteration creates under a condition only seems to be
            # read later. Such a value counts only once it has survived from one step to another.
            is_carried = name in now.unsaved or self._first_seen[name].step < step
            if is_carried and name not in bound and name not in self.names:
                self.names.add(name)
                if process_rank() == 0:
                    warn_of(Finding.lost(CANNOT_RESUME.format(step=step, name=name), ADVICE))
