"""Tell the values that a restart logs once more from new ones."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable


class LoggedValues:
    """What earlier starts have written to one log, by series (such as a tag) and step.

    A value whose step is there already is usually a repeat, even if noise has changed it. But a
    script may count its steps from 0 in each epoch. So nothing is a repeat any more once the log's
    last value has come again, or a series has gone past its last step, has begun again, or has a
    new value at a step that it reuses.
    """

    def __init__(self) -> None:
        self._values: defaultdict[Hashable, dict[int, set[Hashable]]] = defaultdict(dict)
        self._reusing_steps: set[Hashable] = set()
        self._last_step: dict[Hashable, int] = {}
        self._end: tuple[Hashable, int, Hashable] | None = None

    def __bool__(self) -> bool:
        return bool(self._values)

    def add(self, series: Hashable, step: int, value: Hashable) -> None:
        """Take in a value of an earlier start. Call in the order of the log."""
        self._end = series, step, value
        if step in self._values[series]:
            self._reusing_steps.add(series)
        self._values[series].setdefault(step, set()).add(value)

    def has(self, series: Hashable, step: int, value: Hashable) -> bool:
        """Return True if an earlier start has logged this very value."""
        return value in self._values.get(series, {}).get(step, ())

    def is_repeat(self, series: Hashable, step: int, value: Hashable) -> bool:
        """Return True if an earlier start has logged this. Call for each value, in order."""
        if not (steps := self._values.get(series)):
            return False
        if step not in steps:
            is_past = step > max(steps)
        elif series in self._reusing_steps:
            is_past = value not in steps[step]
        else:
            is_past = step < self._last_step.get(series, step)
        self._last_step[series] = step
        if is_past or (series, step, value) == self._end:
            self._values.clear()
        return step in steps and not is_past
