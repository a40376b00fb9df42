"""Plan the next round, so that hot standbys can form its process group in advance.

A process group cannot exchange a member, so each possible next round has a *group* of its own: a
standby for each of its ranks. `Membership` calls `plan_groups` while the job runs, and `group_for`
when it starts a round.

While the leader plans a change of nodes, there is one group, for the round after that change.
Otherwise there are groups only if all nodes want them. With nodes A and B and a spare S, they are:

    A, B    for a restart on the present nodes
    S, B    for the loss of A. Without a spare, this group has one node fewer.
    A, S    for the loss of B

A large job prepares only for the loss of the nodes that are drained or at risk. A node's standbys
in a group are its *part*. Its *stage* goes from "planned" to "started", and to "waiting" once they
have run the script's set-up. It is "ended" if one has exited, or the node cannot have them.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence

from msgspec.structs import replace

from unbroken.cluster.leader.job_state import (
    JobState,
    NodeState,
    StandbyGroup,
    members_of,
    peer_of,
)
from unbroken.cluster.leader.placement import devices_of, with_workers
from unbroken.cluster.leader.roster import Node, Roster
from unbroken.cluster.leader.seating import assign
from unbroken.core.restarts.failures import OUTAGES

MAX_LOSS_GROUPS = 4
"""The most groups for the loss of a node. Each takes a process and a device context per rank."""

MAX_CHANGED_NODES = 256
"""The most nodes that a group may change, because every launcher receives their list."""

_NEED_NEW_PROCESSES = (*OUTAGES, "host_memory", "device_memory")
"""After these failures, a standby's files and connections may be stale, or it helped to cause them.
"""


def in_order(members: dict[int, Node]) -> list[Node]:
    """Return the nodes of a round by index. The last ones fill the gaps: 0, 2, 3 give 0, 3, 2."""
    count = len(members)
    beyond = [node for index, node in sorted(members.items()) if index >= count]
    return [members.get(index) or beyond.pop() for index in range(count)]


def next_round(roster: Roster, waiting: list[Node], lost: int = -1) -> list[NodeState]:
    """Return the nodes that a restart would have now, or after the loss of the node `lost`.

    The list is empty if standbys cannot prepare that round.
    """
    trial = copy.copy(roster)
    trial.members = {index: node for index, node in roster.members.items() if index != lost}
    assign(trial, waiting)
    states = with_workers([node.state for node in in_order(trial.members)], roster.job.moves)
    present = [roster.members[index].state for index in range(len(roster.members))]
    has_one_role = len({state.role for state in (*states, *present)}) == 1
    keeps_roles = _ranks_by_role(states) == _ranks_by_role(present)
    is_small = len(_changed(roster.job, states)) <= MAX_CHANGED_NODES
    is_possible = len(states) >= roster.min_nodes and (has_one_role or keeps_roles) and is_small
    return states if is_possible else []


def stages_of(job: JobState, states: Sequence[NodeState]) -> set[str]:
    """Return how far these nodes have got with the group for a round of them."""
    group = next((group for group in job.standby_groups if _has_nodes(group, job, states)), None)
    parts = [None if group is None else state.standbys.get(group.number) for state in states]
    return {"planned" if part is None else part.stage for part in parts}


def plan_groups(roster: Roster, waiting: list[Node], planned: list[NodeState]) -> None:
    """Drop the groups that have lost a standby or are no longer wanted, and add one if the others
    have finished their set-up.

    `planned` are the nodes after the change that the leader is preparing, if there is one.
    """
    job = roster.job
    wants_groups = roster.members[0].state.wants_standbys or job.keeps_groups
    if not (planned or wants_groups or job.standby_groups):
        return
    # While a member is suspect, keep the groups: they serve whether or not it returns.
    if any(map(roster.is_suspect, roster.members.values())):
        return
    rounds = [planned] if planned else _likely_rounds(roster, waiting) if wants_groups else []
    groups = []
    is_settled = True
    for group in job.standby_groups:
        states = next((states for states in rounds if _has_nodes(group, job, states)), [])
        rounds = [others for others in rounds if others is not states]
        if not states or "ended" in (stages := stages_of(job, states)):
            is_settled = False
            continue
        is_settled &= stages == {"waiting"}
        first = states[0].standbys.get(group.number)
        store = (states[0].address, first.store_port) if first and first.store_port else None
        groups.append(replace(group, store=store, is_planned=bool(planned)))

    for states in rounds:
        if planned or (is_settled and all(state.wants_standbys for state in states)):
            job = replace(
                job,
                last_standby_group=job.last_standby_group + 1,
                keeps_groups=job.keeps_groups or not planned,
            )
            groups.append(_new_group(job, states, is_planned=bool(planned)))
            break
    roster.job = replace(job, standby_groups=tuple(groups))


def group_for(job: JobState, states: Sequence[NodeState], number: int) -> StandbyGroup | None:
    """Return the standbys that can become all workers of the round `number` of these nodes.

    They need not have finished their set-up.
    """
    failure = job.failure
    if job.lost or number != job.round + 1:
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
        has_sizes = [one.workers for one in group.members_in(job)] == [
            one.workers for one in states
        ]
        if has_sizes and all(fits(group, index, state) for index, state in enumerate(states)):
            return group
    return None


def _likely_rounds(roster: Roster, waiting: list[Node]) -> list[list[NodeState]]:
    """Return the nodes of each round that may follow a failure, the likeliest first."""
    members = [roster.members[index].state for index in range(len(roster.members))]
    rounds = [with_workers(members, roster.job.moves)]
    if not roster.rules.has_spares:
        return rounds
    is_small = len(members) <= MAX_LOSS_GROUPS
    indexes = [
        index for index, state in enumerate(members) if is_small or state.drain or state.risk
    ]
    indexes.sort(key=lambda index: (not members[index].drain, -members[index].risk))
    for index in indexes[:MAX_LOSS_GROUPS]:
        # A job that shrinks by several nodes may keep the same ones after different losses.
        if (states := next_round(roster, waiting, index)) and states not in rounds:
            rounds.append(states)
    return rounds


def _new_group(job: JobState, states: Sequence[NodeState], *, is_planned: bool) -> StandbyGroup:
    members = members_of(states)
    changed = {index: members[index] for index in _changed(job, states)}
    known = {member.id for member in job.members}
    return StandbyGroup(
        number=job.last_standby_group,
        num_nodes=len(states),
        changed=changed,
        spare=next((member.id for member in changed.values() if member.id not in known), ""),
        is_planned=is_planned,
        peer=peer_of(states),
    )


def _changed(job: JobState, states: Sequence[NodeState]) -> dict[int, str]:
    """Return the launchers that would get another index, by that index."""
    return {
        index: state.id
        for index, state in enumerate(states)
        if index >= len(job.members) or job.members[index].id != state.id
    }


def _has_nodes(group: StandbyGroup, job: JobState, states: Sequence[NodeState]) -> bool:
    changed = {index: member.id for index, member in group.changed.items()}
    return group.num_nodes == len(states) and changed == _changed(job, states)


def _ranks_by_role(states: Sequence[NodeState]) -> list[tuple[str, int]]:
    return [(state.role, state.workers) for state in states]
