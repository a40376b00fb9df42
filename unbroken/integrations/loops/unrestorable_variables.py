"""Find, long before a failure, a variable that would make every restart fail.

    for step in range(num_steps):
        if step == 0:
            batches = make_batches()     # a generator, which cannot be saved
        batch = next(batches)

A restart skips step 0, so nothing would assign `batches`, and the script would raise `NameError`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from unbroken.integrations.loops.levels import Level
from unbroken.integrations.loops.saving import Capture


class _Sighting(NamedTuple):
    """The id of a variable's current value, and the step at which that value was first seen."""

    value_id: int
    step: int


class UnrestorableVariables:
    """Finds the variables that a restart can neither restore nor create."""

    def __init__(self) -> None:
        self._first_seen: dict[str, _Sighting] = {}

    def find(
        self, now: Capture, from_set_up: Mapping[str, Any], levels: Sequence[Level], step: int
    ) -> Iterator[str]:
        """Yield the names of such variables. Call with each capture between two steps.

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
            if is_carried and name not in bound and levels:
                yield name
