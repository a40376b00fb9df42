"""Tell from a run's journals whether its script has reached its end."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from unbroken.core.journal.events import CLOSED, START, STOPPED
from unbroken.core.journal.records import EventRecord, Generation, first_step_of
from unbroken.core.ports import Tier
from unbroken.store.logs.journal import read_outline


def last_events(
    tier: Tier, lineage: str, generations: Sequence[Generation]
) -> dict[str, EventRecord]:
    """Return the last event of each name since the script's last start.

    That start may lie several generations back, because maintenance commands and a replaced agent
    also open generations.
    """
    events: dict[str, EventRecord] = {}
    for generation in reversed(generations):
        records = read_outline(tier, lineage, generation.number, 1)
        events = {
            record.name: record for record in records if isinstance(record, EventRecord)
        } | events
        if START.name in events:
            break
    return events


def planned_steps(events: Mapping[str, EventRecord]) -> int | None:
    """Return the length of the run, if its start has recorded one."""
    steps = events[START.name].facts.get("total_steps") if START.name in events else None
    return int(steps) if isinstance(steps, int | float) and 1 <= steps < 1 << 63 else None


def run_length(max_steps: int | None, options: Mapping[str, Any]) -> int | None:
    """Return the last step of a run whose trainer ends at `max_steps`, if that is known.

    After an import from another run, the trainer's count is not known.

    Args:
        options: The options that the run was created with.
    """
    if not max_steps or options.get("started_from", {}).get("root"):
        return None
    return max_steps - steps_behind_trainer(options)


def steps_behind_trainer(options: Mapping[str, Any]) -> int:
    """Return how far a run's step numbers are behind those of the checkpoint that it began from.

    That is 0, unless the run has no `first_step`, and so has counted from 0 there.
    """
    return int(options.get("started_from", {}).get("step") or 0) - first_step_of(options)


def is_finished(events: Mapping[str, EventRecord], total_steps: int | None = None) -> bool:
    """Return True if the script has closed the run, and did not leave it unfinished.

    Before the planned length, that requires that no stop is recorded, and that the trainer may end
    early or the length is unknown. `total_steps` overrides the recorded length.
    """
    if CLOSED.name not in events:
        return False
    length = total_steps or planned_steps(events)
    if length is not None and events[CLOSED.name].step >= length:
        return True
    if STOPPED.name in events:
        return False
    # A trainer's length is a limit: a callback may stop it early.
    may_end_early = (
        total_steps is None
        and START.name in events
        and bool(events[START.name].facts.get("may_end_early"))
    )
    return length is None or may_end_early
