"""Decide which live rank, the *donor*, writes which rank's snapshot in a rescue.

For example, rank 3 of a DDP job has died. Ranks 0 to 2 write their own snapshots. One of them also
writes rank 3's, from its own weights and rank 3's step record. `NodeRescue` calls `assign`.

Two ranks are replicas if their step records have the same `likeness`, which sums up their large
state. A `refusal` says why a rank's state cannot be rescued.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from unbroken.agent.rescue.record_file import StepPart
from unbroken.core.journal.step_point import StepPoint
from unbroken.core.protocol.rescue_messages import Held


class Assignment(NamedTuple):
    """The ranks whose snapshots each donor writes, and the reason for each rank that has
    no donor.
    """

    donors: dict[int, list[int]]
    left_out: dict[int, str]


def assign(
    point: StepPoint,
    needed: Iterable[int],
    records: Mapping[int, StepPart],
    answers: Mapping[int, Held],
) -> Assignment:
    """Choose a donor for each `needed` rank: the rank itself if its live state is still that of
    `point`, and otherwise the replica with the fewest snapshots to write.

    Args:
        point: What to rescue.
        needed: The ranks that have no snapshot of it.
        records: The newest step record of each rank that has one.
        answers: What the live ranks of this node have answered.
    """
    donors: dict[int, list[int]] = {
        rank: []
        for rank, held in sorted(answers.items())
        if held.point == point and rank in records
    }
    left_out = {}
    # Donors come first, so that their own snapshots count when the others are shared out.
    for rank in sorted(needed, key=lambda rank: (rank not in donors, rank)):
        record = records.get(rank)
        if rank in donors:
            donors[rank].append(rank)
        elif record is None or record.point != point:
            left_out[rank] = f"rank {rank} did not reach the end of step {point.step}"
        elif record.refusal:
            left_out[rank] = f"rank {rank}: {record.refusal}"
        elif replicas := [donor for donor in donors if records[donor].likeness == record.likeness]:
            donors[min(replicas, key=lambda donor: len(donors[donor]))].append(rank)
        else:
            left_out[rank] = _why_no_replica(rank, record, records, answers)
    return Assignment(donors, left_out)


def _why_no_replica(
    rank: int, record: StepPart, records: Mapping[int, StepPart], answers: Mapping[int, Held]
) -> str:
    alike = [
        other
        for other in sorted(records)
        if records[other].likeness == record.likeness or records[other].point != record.point
    ]
    for other in (rank, *alike):
        if other in answers and answers[other].refusal:
            return f"rank {other}: {answers[other].refusal}"
    return f"rank {rank} is gone, and no live rank has a replica of its state"
