"""Tell the values that a restart logs once more from new ones.

`log_files.py` keeps one `LoggedValues` for each CSV or TensorBoard log. It passes the log's values
to `add`, calls `resume_at`, and then asks `is_repeat` before it writes a value. `mlflow_runs.py`
keeps one for each metric.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable

Entry = tuple[Hashable, int, Hashable]
"""A series, a step and a value."""


class LoggedValues:
    """What earlier starts have written to one log, by series (such as a tag) and step.

    A value whose step is there already is usually a repeat, even if noise has changed it. But a
    script may count its steps from 0 in each epoch. So only the values after the snapshot can come
    again, and the repeats end for all series as soon as one of these happens:

    - The log's last value has come again as often as the log has it. For example, the Trainer logs
      `train/epoch` before and after an evaluation, and only the second one ends the repeats.
    - A series goes past its last logged step.
    - A series that has used each step once goes back to a lower step.
    - A series that reuses its steps has a new value at one of them.

    Attributes:
        position: How many of the log's values belong to the code that has run. A snapshot holds it.
        length: How many values the log has.
        without_step: The digests of the values that may have had no step.
    """

    def __init__(self, position: int = 0) -> None:
        self.position = self.length = position
        self.without_step: set[Hashable] = set()
        self._entries: list[Entry] = []
        self._values: defaultdict[Hashable, dict[int, set[Hashable]]] = defaultdict(dict)
        self._reusing_steps: set[Hashable] = set()
        self._last_step: dict[Hashable, int] = {}
        self._at_snapshot: dict[Hashable, Entry] = {}
        self._end: Entry | None = None
        self._times_left: Counter[Entry] = Counter()

    def add(self, series: Hashable, step: int, value: Hashable) -> None:
        """Take in a value of an earlier start. Call in the order of the log."""
        # Without a snapshot's position, only the last step is known to come again.
        if self._end is not None and self._end[1] != step:
            self._times_left.clear()
        self._end = series, step, value
        self._times_left[self._end] += 1
        self._entries.append(self._end)
        self.length += 1
        if step in self._values[series]:
            self._reusing_steps.add(series)
        self._values[series].setdefault(step, set()).add(value)

    def resume_at(self, position: int) -> None:
        """Go on from a snapshot's `position`. Only the first call has an effect."""
        entries, self._entries = self._entries, []
        if not entries:
            return
        self._values.clear()
        self._last_step.clear()
        self._times_left = Counter(entries[position:])
        # A trainer logs some values again when it resumes, such as its hyperparameters.
        self._at_snapshot = {entry[0]: entry for entry in entries[:position]}
        for series, step, value in entries[position:]:
            self._values[series].setdefault(step, set()).add(value)
        self.position = position if self._values else self.length

    def count_new(self, num_values: int) -> None:
        """Note values that are written without a call of `is_repeat`."""
        self.length += num_values
        if not self._values:
            self.position = self.length

    def is_repeat(self, series: Hashable, step: int, value: Hashable) -> bool:
        """Return True if an earlier start has logged this. Call for each value, in order."""
        is_repeat = self._matches(series, step, value)
        self.position += is_repeat
        is_repeat |= self._at_snapshot.pop(series, None) == (series, step, value)
        self.count_new(not is_repeat)
        return is_repeat

    def _matches(self, series: Hashable, step: int, value: Hashable) -> bool:
        if not (steps := self._values.get(series)):
            return False
        if series in self._reusing_steps:
            is_past = value not in steps[step] if step in steps else step > max(steps)
        else:
            has_begun_again = step < self._last_step.get(series, step)
            is_past = has_begun_again or (step not in steps and step > max(steps))
        self._last_step[series] = step
        entry = series, step, value
        self._times_left[entry] -= 1
        if is_past or (entry == self._end and self._times_left[entry] <= 0):
            self._values.clear()
        return step in steps and not is_past
