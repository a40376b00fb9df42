"""Plan the next round, so that hot standbys can form its process group in advance.

A process group cannot exchange a member, so each likely next round has standbys of its own. The
first has the present nodes. Each further one has the spare in place of one node: of those at risk,
and in a small job of every node.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from unbroken.cluster.leader.job_state import JobState, NodeState, StandbyGroup
from unbroken.cluster.leader.placement import devices_of
from unbroken.cluster.leader.roster import Node, Roster
from unbroken.cluster.leader.seating import spares_for
from unbroken.core.failures import OUTAGES

MAX_SPARE_GROUPS = 4
"""Each takes one more process and device context for every rank."""

_NEED_NEW_PROCESSES = (*OUTAGES, "host_memory", "device_memory")
"""After these, a standby's files and connections may be stale, or it was part of the cause."""


def plan_groups(roster: Roster, waiting: list[Node]) -> None:
    """Drop the groups that have lost a standby or are no longer likely, and add one if the others
    have finished their set-up.
    """
    job = roster.job
    members = [roster.members[index].state for index in range(len(roster.members))]
    if not job.standby_groups and not members[0].wants_standbys:
        return
    likely = _likely_rounds(roster, members, waiting)
    groups = []
    is_settled = True
    for group in job.standby_groups:
        states = likely.pop((group.spare, group.replaced), [])
        parts = [state.standbys.get(group.number) for state in states]
        stages = {part.stage if part is not None else "planned" for part in parts}
        if not states or "ended" in stages:
            is_settled = False
            continue
        is_settled &= stages == {"waiting"}
        store = None if parts[0] is None else (states[0].address, parts[0].store_port)
        groups.append(replace(group, store=store))

    number = job.last_standby_group
    for (spare, replaced), states in likely.items():
        if is_settled and all(state.wants_standbys for state in states):
            number += 1
            groups.append(StandbyGroup(number=number, spare=spare, replaced=replaced))
            break
    roster.job = replace(job, standby_groups=tuple(groups), last_standby_group=number)


def group_for(job: JobState, states: Sequence[NodeState], next_round: int) -> StandbyGroup | None:
    """Return the standbys that can become all workers of a round of these nodes.

    They need not have finished their set-up.
    """
    failure = job.failure
    if (
        job.lost
        or next_round != job.round + 1
        or [one.workers for one in states] != [one.workers for one in job.members]
    ):
        return None
    if failure is not None and failure.kind in _NEED_NEW_PROCESSES:
        return None
    # The fault may have ended the standby's context too, and its error would count against the
    # device once more.
    faulty = failure.place if failure is not None and failure.kind == "device" else None
    if faulty is not None and any(state.id == faulty.launcher for state in states):
        return None

    def fits(group: StandbyGroup, index: int, state: NodeState) -> bool:
        part = state.standbys.get(group.number)
        return (
            part is not None
            and part.is_running
            and part.index == index
            and part.devices == devices_of(state, job.moves)
        )

    for group in job.standby_groups:
        if all(fits(group, index, state) for index, state in enumerate(states)):
            return group
    return None


def _likely_rounds(
    roster: Roster, members: list[NodeState], waiting: list[Node]
) -> dict[tuple[str, int], list[NodeState]]:
    """Return the nodes of each, by the spare and the index that it takes.

    The likeliest comes first.
    """
    rounds = {("", -1): members}
    is_small = len(members) <= MAX_SPARE_GROUPS
    indexes = [
        index for index, state in enumerate(members) if is_small or state.drain or state.risk
    ]
    indexes.sort(key=lambda index: (not members[index].drain, -members[index].risk))
    for index in indexes[:MAX_SPARE_GROUPS]:
        if spare := spares_for(roster, [index], waiting).get(index):
            rounds[spare.state.id, index] = [*members[:index], spare.state, *members[index + 1 :]]
    return rounds
