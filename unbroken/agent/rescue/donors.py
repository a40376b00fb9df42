"""Decide which live rank writes which rank's snapshot."""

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
    """Give each rank to itself if it holds the boundary, and otherwise to the replica with the
    least work.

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
