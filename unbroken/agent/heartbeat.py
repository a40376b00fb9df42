"""A rank's heartbeat: a shared-memory page that records its progress, followed by space for stack
dumps.

The node agent creates and reads the page. The rank writes a few numbers (a *mark*) whenever it
enters a `Phase`, and never blocks. The agent can therefore locate a rank that is stopped, stuck in
C code or holding the GIL, and no background thread can make a stuck loop look alive. A signal
handler writes the rank's stacks after the page. The shared file offset gives their length.

The page is an array of float64:

    0 to 4    the number of marks, the phase, the step, the unit, and the steps since startup
    5         1 while a debugger is tracing
    6         the number of step times recorded
    7         1 once a step has followed an evaluation or save
    16 to 79  the last 64 step times, in seconds
    from 80   the *splits* of the last 32 steps: compute, collective and loader time, and units
"""

from __future__ import annotations

import mmap
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import IntEnum
from statistics import median_low
from typing import NamedTuple

from unbroken.core.host.os import memory_file
from unbroken.core.limits import PULSE_BYTES
from unbroken.diagnosis import batch

HEAD_BYTES = 4096
NUM_TIMES = 64
NUM_SPLITS = 32
MIN_SPLITS = 8

_MARKS, _PHASE, _STEP, _UNIT, _STEPS, _TRACED, _NOTED, _PAUSED = range(8)
_TIMES = 16
_SPLITS = _TIMES + NUM_TIMES
_SPLIT_FIELDS = ("compute_s", "collective_s", "loader_s", "units")
_SPLIT_WIDTH = len(_SPLIT_FIELDS)


class Phase(IntEnum):
    """Where a rank is in its run.

    OUTSIDE is before or after the training loop. DATA loads a batch, and UNIT computes a
    micro-batch. BODY is the script's code between two steps. VERDICT is the handling of a failed
    step, until the ranks retry it or regroup.
    """

    OUTSIDE = 0
    DATA = 1
    UNIT = 2
    COLLECTIVE = 3
    UPDATE = 4
    BODY = 5
    EVAL = 6
    SAVE = 7
    VERDICT = 8


_NUM_PHASES = len(Phase)


class Reading(NamedTuple):
    """The contents of a heartbeat page.

    `marks` counts the heartbeats, and `steps` the steps since the process started. `times` are the
    recent step durations in seconds, in no particular order.
    """

    marks: int
    phase: Phase
    step: int
    unit: int
    steps: int
    traced: bool
    times: tuple[float, ...]
    has_paused: bool = False


class Heartbeat:
    """The writer of a heartbeat page. A rank calls it whenever it makes progress.

    Without a page (no agent, or nobody watches) it writes into memory of its own.

    A mark costs one clock reading and a few stores.
    """

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._map: mmap.mmap | None = None
        self._page = memoryview(bytearray(HEAD_BYTES)).cast("d")
        self._began_s = self._paused_s = self._marked_s = 0.0
        self._phase_s = [0.0] * len(Phase)
        self._units: set[int] = set()
        self._is_timed = False
        self.has_paused = False
        """Set when an evaluation or a trainer's save begins."""
        self.on_loop: Callable[[bool], None] = lambda is_inside: None
        """Called when the rank enters or leaves its loop."""
        self.phase = Phase.OUTSIDE
        self.num_units = 0
        """For other threads of this process: the newest mark, and the units of the last step."""
        self.spent_s = [0.0] * len(Phase)
        """Total time inside `within`, by phase."""

    @property
    def step_s(self) -> float:
        """Duration so far of the step in progress, without evaluations and saves.

        0 between steps.
        """
        return self._now_s() - self._began_s - self._paused_s if self._is_timed else 0.0

    def attach(self, fd: int) -> None:
        """Switch to this page, carrying over the current position.

        The caller keeps ownership of `fd`.
        """
        before, old = self._page, self._map
        self._map = mmap.mmap(fd, HEAD_BYTES)
        self._page = memoryview(self._map).cast("d")
        self._page[:_NOTED] = before[:_NOTED]
        before.release()
        if old is not None:
            old.close()

    def detach(self) -> None:
        """Leave the page."""
        if self._map is not None:
            self._page[_PHASE] = Phase.OUTSIDE
            self._page.release()
            self._map.close()
            self._page = memoryview(bytearray(HEAD_BYTES)).cast("d")
            self._map = None

    def mark(self, phase: Phase, unit: int = 0) -> None:
        """Record a heartbeat on entering `phase`."""
        page, now_s = self._page, self._now_s()
        self._phase_s[int(page[_PHASE])] += now_s - self._marked_s
        self._marked_s = now_s
        if phase is Phase.UNIT:
            self._units.add(unit)
        if phase in (Phase.UNIT, Phase.DATA):
            batch.current.unit = unit
        if (phase is Phase.OUTSIDE) != (self.phase is Phase.OUTSIDE):
            self.on_loop(self.phase is Phase.OUTSIDE)
        page[_PHASE] = self.phase = phase
        page[_UNIT] = unit
        page[_MARKS] += 1

    def begin(self, step: int) -> None:
        """An attempt at `step` begins."""
        self._page[_STEP] = step
        tracer = sys.gettrace()  # a debugger suspends hang detection; coverage.py must not
        self._page[_TRACED] = tracer is not None and not type(tracer).__module__.startswith(
            "coverage"
        )
        self._began_s = self._now_s()
        self._paused_s = 0.0
        self._is_timed = True
        self._marked_s = self._began_s
        self._phase_s = [0.0] * _NUM_PHASES
        self._units = set()

    def done(self) -> None:
        """The step has been applied: note how long it took, without the evaluations and saves in
        it.
        """
        self.mark(Phase.BODY)
        batch.current.clear()
        page, phase_s = self._page, self._phase_s
        if self._is_timed:
            self.num_units = len(self._units)
            split = (
                phase_s[Phase.UNIT] + phase_s[Phase.UPDATE],
                phase_s[Phase.COLLECTIVE],
                phase_s[Phase.DATA],
                self.num_units,
            )
            noted = int(page[_NOTED])
            start = _SPLITS + noted % NUM_SPLITS * _SPLIT_WIDTH
            for index, value in enumerate(split, start):
                page[index] = value
            page[_TIMES + noted % NUM_TIMES] = self._marked_s - self._began_s - self._paused_s
            page[_NOTED] += 1
        self._is_timed = False
        page[_PAUSED] = self.has_paused
        page[_STEPS] += 1

    @contextmanager
    def within(self, phase: Phase) -> Iterator[None]:
        """Enter `phase` temporarily. Time spent in it is excluded from the step time."""
        page, began_s = self._page, self._now_s()
        before, unit = Phase(int(page[_PHASE])), int(page[_UNIT])
        self.mark(phase)
        try:
            yield
        finally:
            seconds = self._now_s() - began_s
            self._paused_s += seconds
            self.spent_s[phase] += seconds
            self.mark(before, unit)


class HeartbeatPage:
    """The agent's end of a rank's heartbeat page.

    `times` seeds it with step durations from before a restart.
    """

    def __init__(self, rank: int, times: tuple[float, ...] = ()) -> None:
        self.fd = memory_file(f"unbroken-pulse-{rank}", PULSE_BYTES)
        self._map = mmap.mmap(self.fd, HEAD_BYTES)
        page = memoryview(self._map).cast("d")
        page[_NOTED] = len(times)
        for i, seconds in enumerate(times):
            page[_TIMES + i] = seconds
        page.release()

    def read(self) -> Reading:
        """Read the page. A concurrent write may be seen partially; the next read sees all of it."""
        page = memoryview(self._map[:HEAD_BYTES]).cast("d")
        phase = int(page[_PHASE]) if 0 <= page[_PHASE] < len(Phase) else Phase.OUTSIDE
        noted = _count(page[_NOTED])
        times = tuple(
            t for t in page[_TIMES : _TIMES + min(noted, NUM_TIMES)] if 0 <= t < float("inf")
        )
        marks, step, unit, steps = (_count(page[place]) for place in (_MARKS, _STEP, _UNIT, _STEPS))
        return Reading(
            marks, Phase(phase), step, unit, steps, page[_TRACED] == 1, times, page[_PAUSED] == 1
        )

    def phase_times(self) -> dict[str, float] | None:
        """Return the median compute, collective and loader time and unit count of recent steps, or
        None if there are too few.
        """
        page, width = memoryview(self._map[:HEAD_BYTES]).cast("d"), _SPLIT_WIDTH
        steps = [
            page[start : start + width]
            for start in range(_SPLITS, _SPLITS + NUM_SPLITS * width, width)
        ]
        steps = [step for step in steps if any(step)]
        if len(steps) < MIN_SPLITS:
            return None
        return {
            name: round(median_low(step[index] for step in steps), 6)
            for index, name in enumerate(_SPLIT_FIELDS)
        }

    def ask(self) -> None:
        """Discard the previous stack dump, ready for a new one."""
        os.lseek(self.fd, HEAD_BYTES, os.SEEK_SET)

    def stacks(self) -> str:
        """Return the stacks written since `ask`."""
        end = min(max(os.lseek(self.fd, 0, os.SEEK_CUR), HEAD_BYTES), PULSE_BYTES)
        return os.pread(self.fd, end - HEAD_BYTES, HEAD_BYTES).decode(errors="replace")

    def close(self) -> None:
        """Give the memory back; a rank that has it mapped keeps it."""
        self._map.close()
        os.close(self.fd)


def _count(value: float) -> int:
    """Convert to a count, mapping invalid values to 0 so that a corrupt page cannot crash the
    agent.
    """
    return int(value) if 0 <= value < 1 << 53 else 0
