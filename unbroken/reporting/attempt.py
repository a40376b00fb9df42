"""Collect one generation's journal into an `Attempt`: its step times and its events.

`timeline` fills these objects, and the ledger and the status are computed from them. Despite its
name, an `Attempt` is a generation, and not the launcher's count of restarts.
"""

from __future__ import annotations

import math
from array import array
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

from unbroken.core.journal import rescues
from unbroken.core.journal.events import (
    CAPTURED,
    CORRUPTION,
    CORRUPTION_TRACED,
    EVALUATION,
    LINK_DOWN,
    RECOVERY,
    REGROUPED,
    SPIKE,
    UNCHECKED,
    UNSAVED,
    EventType,
)
from unbroken.core.journal.records import (
    BeginRecord,
    EventRecord,
    Generation,
    Record,
    StepRecord,
    parse,
)
from unbroken.core.restarts.silence import LinkDown

_RECURRING = {
    *(kind.name for kind in (CORRUPTION, CORRUPTION_TRACED, SPIKE, UNCHECKED, UNSAVED)),
    *rescues.EVENTS,
}


@dataclass
class Attempt:
    """One generation. Add `offset_s` to its monotonic times to get Unix time.

    Attributes:
        steps: The completed steps, and `ends_s` when each one ended.
        stalls_s: Snapshot stalls, by the step that they delayed. `evaluations_s` likewise.
        regroups: The changes of the process group that training continued through, by the step that
            they delayed.
        events: The last event of each name. Of `recovery`, only the first before any step is kept.
        recurring: All events of the kinds of which the last one is not enough: corruptions, spikes,
            suspicions about the resume or unsaved state, and the rescue after a failure.
        links_down: The outages of links that have restarted no worker. The key is the last step
            that had ended when the link came back.
        skipped: The steps that were left out because of an error or an anomaly.
        differences: What its restore has found changed, such as files and packages.
        copied_s: When a copy wrote its log entry anew, as Unix time, or 0 if nothing shows that.
        own_offset_s: For a copied generation, the offset that its own records give, if one is
            dated.
        follows_failover: It is the first generation that trained after a failover.
    """

    generation: Generation
    begin_s: float = 0.0
    offset_s: float = 0.0
    steps: array[int] = field(default_factory=lambda: array("q"))
    ends_s: array[float] = field(default_factory=lambda: array("d"))
    stalls_s: dict[int, float] = field(default_factory=lambda: defaultdict(float))
    evaluations_s: dict[int, float] = field(default_factory=lambda: defaultdict(float))
    events: dict[str, EventRecord] = field(default_factory=dict)
    regroups: dict[int, list[EventRecord]] = field(default_factory=dict)
    recurring: list[EventRecord] = field(default_factory=list)
    links_down: dict[int, LinkDown] = field(default_factory=dict)
    skipped: list[int] = field(default_factory=list)
    differences: tuple[str, ...] = ()
    copied_s: float = 0.0
    own_offset_s: float | None = None
    follows_failover: bool = False

    @property
    def last_step(self) -> int:
        """The last completed step."""
        return self.steps[-1] if self.steps else self.generation.base_step

    def add(self, record: Record) -> None:
        """Take in the next journal record."""
        if isinstance(record, StepRecord):
            self.steps.append(record.step)
            self.ends_s.append(record.time_s)
            if record.reason:
                self.skipped.append(record.step)
        elif isinstance(record, BeginRecord):
            self.begin_s = record.time_s
            self.differences = record.differences
        elif isinstance(record, EventRecord):
            if record.name != RECOVERY.name or (record.name not in self.events and not self.steps):
                self.events[record.name] = record
            if record.name in _RECURRING:
                self.recurring.append(record)
            elif record.name == CAPTURED.name:
                self.stalls_s[record.step + 1] += self.number(CAPTURED, "stall_s") or 0.0
            elif record.name == REGROUPED.name:
                self.regroups.setdefault(record.step, []).append(record)
            elif record.name == LINK_DOWN.name and (down := parse(record.facts, LinkDown)):
                # The launcher and the watchdog may both have seen it, a step apart.
                last = max(self.links_down, default=-2)
                if down.after - 1 > last:
                    self.links_down[record.step] = down
                elif down.seconds > self.links_down[last].seconds:
                    self.links_down[last] = down
            elif record.name == EVALUATION.name:
                self.evaluations_s[record.step] += self.number(EVALUATION, "seconds") or 0.0

    def number(self, kind: EventType[Any], name: str) -> float | None:
        """Return a numeric field of an event, if it was recorded."""
        record = self.events.get(kind.name)
        value = None if record is None else record.at.get(name, record.facts.get(name))
        return value if isinstance(value, int | float) and 0 <= value < math.inf else None

    def moment(self, kind: EventType[Any], name: str) -> float | None:
        """Return a moment of an event as Unix time, if it was recorded."""
        at_s = self.number(kind, name)
        return None if at_s is None else at_s + self.offset_s
