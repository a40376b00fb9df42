"""The record of a loss spike or a divergence, which `status`, `report` and the dashboard show."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

import msgspec
from msgspec import Struct

from unbroken.core.journal.events import SPIKE
from unbroken.core.journal.records import EventRecord, parse

SPIKES_FILE = "spikes.json"
"""The file beside the health reports that holds `RecentSpikes`, because `status` reads only the end
of one journal.
"""

Outcome = Literal["applied", "repeating", "data", "hardware", "inconclusive"]

_OUTCOMES: dict[Outcome, str] = {
    "applied": "it is applied",
    "repeating": "the step is repeated, to rule out the hardware",
    "data": "a repeat had it too, so it comes from the data or the model, and is applied",
    "hardware": (
        "a repeat did not have it, so a device has computed wrongly, and the repeat is kept"
    ),
    "inconclusive": (
        "a repeat gave another result, which is kept, but the steps are not reproducible enough "
        "to blame a device"
    ),
}


class SpikeRecord(Struct, frozen=True, kw_only=True):
    """One step with a spike.

    Attributes:
        rank: The rank that stands out, or None if none does.
        samples: The step's first and last sample, counted from 0 in the order of training. None if
            they are unknown.
    """

    step: int
    reason: str
    rank: int | None = None
    samples: tuple[int, int] | None = None
    outcome: Outcome = "applied"

    def __str__(self) -> str:
        place = [f"step {self.step}"]
        if self.rank is not None:
            place.append(f"rank {self.rank}")
        if self.samples is not None:
            place.append(f"samples {self.samples[0]} to {self.samples[1]}")
        return f"{', '.join(place)}: {self.reason}; {_OUTCOMES[self.outcome]}"

    def event(self) -> EventRecord:
        """Return the journal record."""
        return SPIKE.record(self.step, msgspec.to_builtins(self))


class RecentSpikes(Struct, kw_only=True):
    """The latest spikes of a run, oldest first."""

    run_id: str = ""
    spikes: list[SpikeRecord] = []


def spikes_in(events: Iterable[EventRecord]) -> list[SpikeRecord]:
    """Return the last record of each step among these spike events, in the order of the steps."""
    spikes = (parse(event.facts | {"step": event.step}, SpikeRecord) for event in events)
    found = {spike.step: spike for spike in spikes if spike is not None}
    return [found[step] for step in sorted(found)]
