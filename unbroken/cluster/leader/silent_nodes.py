"""Decide how long a running job waits for members that have fallen silent.

A silent node may be dead, or behind a network outage that the workers would outlast. The leader
calls `judge_silence`, and a follower whose leader is silent calls `known_job`.

| The silent nodes | A spare or a smaller job | The workers are ended |
|---|---|---|
| any | is not possible | when their process group times out |
| are cut off, but alive | is possible | when waiting has cost as much as that restart |
| show no sign of life | is possible | after `node_timeout_s` |

A silent node is known to be alive if its *beacon* in the storage keeps changing (`beacons.py`). If
a partition leaves the leader with too few nodes, and the other side has enough, the leader *gives
way*: it stops renewing its lease, so that a launcher over there can lead.
"""

from __future__ import annotations

from msgspec.structs import replace

from unbroken.cluster.leader.job_state import JobState, NodeState, Silence
from unbroken.cluster.leader.roster import Node, Roster
from unbroken.cluster.leader.rules import Rules
from unbroken.cluster.leader.seating import not_evicted, usable_spares
from unbroken.core.restarts.silence import patience_s

MAX_NAMED = 8

SHOWN_IN_STEPS_OF_S = 5
"""Waits are rounded to this, because each change of the job's state is a message to every node."""


def rounded_s(lasted_s: float) -> float:
    """Return the length of a wait as the job's state shows it."""
    return lasted_s - lasted_s % SHOWN_IN_STEPS_OF_S


def longest_wait_s(rules: Rules, transport_s: float, restart_s: float | None = None) -> float:
    """Return how long a launcher keeps its workers while another is silent.

    A `node_timeout_s` or `join_timeout` that the user has given keeps its meaning.

    Args:
        transport_s: The timeout of the workers' process group.
        restart_s: The cost of going on without the silent nodes, or None if the job cannot.
    """
    timeouts = rules.timeouts
    if timeouts.is_given:
        return timeouts.node_s
    gives_up_s = timeouts.node_s + max(rules.join_timeout_s, rules.outage_timeout_s)
    return patience_s(timeouts.node_s, min(transport_s, gives_up_s), restart_s)


def _wait_s(rules: Rules, transport_s: float, restart_s: float | None, *, is_alive: bool) -> float:
    """Apply the table above. A dead node cannot return, so nothing is gained by waiting for it."""
    return longest_wait_s(rules, transport_s, restart_s if is_alive or restart_s is None else 0)


def judge_silence(roster: Roster, waiting: list[Node], *, may_start: bool) -> bool:
    """Update the job's `silence` and `restart_s`, and return True if the wait is over.

    `may_start` is False if this leader has lost its lease, and so cannot restart the job.
    """
    members = list(roster.members.values())
    start_s = max(roster.job.start_s, *(round(node.state.start_s) for node in members))
    roster.job = replace(roster.job, start_s=start_s)
    silent = [one for one in members if roster.is_silent(one) and roster.status(one) != "finished"]
    # While no node is silent, estimate the loss of any one. The hang watchdog uses that cost.
    heard = len(members) - max(1, len(silent))
    # As in `assign`, a node that is drained or set aside serves to reach the minimum.
    reserves = min(len(not_evicted(roster, waiting)), roster.min_nodes - heard)
    spares = max(len(usable_spares(roster, waiting)), reserves)
    # "Ours" is the leader's side of a network partition, and "theirs" is the silent side.
    ours_s = _restart_s(roster, heard, spares)
    restart_s = ours_s if may_start else None
    if not silent:
        if (None, restart_s) != (roster.job.silence, roster.job.restart_s):
            roster.job = replace(roster.job, silence=None, restart_s=restart_s)
        return False

    # A new leader has never heard the silent ones, and knows only the default for them.
    known = [node for node in members if node.state.beat] or members
    transport_s = min(node.state.transport.timeout_s for node in known)
    lasted_s = roster.now_s - min(node.heard_s for node in silent)
    is_alive = all(node.state.id in roster.cut_off for node in silent)
    limit_s = _wait_s(roster.rules, transport_s, restart_s, is_alive=is_alive)
    # The other side may be the one that can go on. Its launchers then need the lease.
    # Of the launchers that are alive there, those in excess of the silent members are spares.
    num_alive = len(roster.cut_off)
    theirs_s = _restart_s(roster, min(num_alive, len(silent)), max(0, num_alive - len(silent)))
    gives_way = (
        restart_s is None
        and theirs_s is not None
        and lasted_s + roster.rules.timeouts.lease_s
        > longest_wait_s(roster.rules, transport_s, theirs_s)
    )
    # A leader that has lost the lease also gives way, to a launcher on its own side that can still
    # reach the lease.
    gives_way |= restart_s != ours_s and lasted_s > roster.rules.timeouts.lease_s
    silence = Silence(
        here=roster.own.state.host,
        nodes=tuple(node.state.host for node in silent[:MAX_NAMED]),
        is_alive=is_alive,
        lasted_s=rounded_s(lasted_s),
        limit_s=limit_s,
        gives_way=gives_way,
    )
    roster.job = replace(roster.job, silence=silence, restart_s=restart_s)
    return lasted_s > limit_s


def known_job(
    last: JobState,
    node: NodeState,
    rules: Rules,
    silent_s: float,
    alive: frozenset[str],
    *,
    has_answered: bool,
) -> JobState | None:
    """Return the state that a follower goes by, or None if it has lost its leader.

    Args:
        last: The last state that it has heard, `silent_s` ago.
        alive: The silent launchers whose beacons show that they live.
        has_answered: That state is from the leader that it follows now.
    """
    timeouts = rules.timeouts
    if has_answered and silent_s <= timeouts.suspect_s:
        return last
    # If the job has gone on without this node, its workers have no peers, and train nothing.
    is_training = node.status == last.phase == "running" and node.round == last.round
    keeps_workers = is_training and silent_s <= longest_wait_s(rules, node.transport.timeout_s)
    # A launcher that was asked to end does not wait for a silent leader's word.
    may_return = has_answered and silent_s <= timeouts.node_s and not node.signal
    if not (keeps_workers or may_return):
        return None
    # The workers do not need a leader without ranks.
    is_needed = last.leader_has_ranks or last.is_abridged
    if silent_s <= timeouts.suspect_s or not is_needed:
        return last
    return _with_silent_leader(last, node, rules, silent_s, alive)


def _with_silent_leader(
    job: JobState, node: NodeState, rules: Rules, silent_s: float, alive: frozenset[str]
) -> JobState:
    """Add the silence to the last state heard, because the silent leader cannot report it."""
    limit_s = longest_wait_s(rules, node.transport.timeout_s)
    index, is_own = job.index_of(job.leader.id), job.leader.id == node.id
    other = job.leader.host if index is None else job.members[index].host
    # The leader's successor ends the wait, unless none can take over.
    expected_s = _wait_s(rules, node.transport.timeout_s, job.restart_s, is_alive=bool(alive))
    silence = Silence(
        here=node.host,
        # A leader that was replaced still misses the same nodes.
        nodes=job.silence.nodes if is_own and job.silence else (other,),
        is_alive=bool(alive),
        lasted_s=rounded_s(silent_s),
        limit_s=expected_s if rounded_s(silent_s) <= expected_s else limit_s,
    )
    missing = job.missing if index is None or is_own else job.missing | {index: other}
    # A leader that lives or has a successor may go on without this node, and would not tell it.
    is_leaderless = not (alive or is_own) and rounded_s(silent_s) <= rules.timeouts.node_s
    others = (member.id for place, member in enumerate(job.members) if place not in missing)
    reporter = next(others, "") if is_leaderless else ""
    return replace(job, silence=silence, missing=missing, reporter=reporter)


def missed_leader(last: JobState | None, own_id: str, silent_s: float, rules: Rules) -> list[str]:
    """Return the id of a follower's leader if that is silent. `last` is the last state heard.

    A leader that has given way hears nothing of its successor. Its beacon must go on at once, or it
    would be taken for dead.
    """
    if last is None:
        return []
    has_given_way = last.leader.id == own_id and last.silence is not None
    return [last.leader.id] if has_given_way or silent_s > rules.timeouts.missed_s else []


def should_hold_lease(job: JobState, rules: Rules) -> bool:
    """Return False if the leader should leave the job to launchers that it cannot reach."""
    if job.phase == "replacing" and rules.trains_on:  # or the other side would train too
        return True
    return not job.absent and not (job.silence is not None and job.silence.gives_way)


def _restart_s(roster: Roster, members: int, spares: int) -> float | None:
    """Return the training time that it costs to go on with so many members and spares, or None if
    the job cannot.
    """
    job, size = roster.job, len(roster.members)
    if members and roster.rules.trains_on:
        return 0
    if members + spares >= size:
        has_standbys = any(group.spare and not group.is_planned for group in job.standby_groups)
        return 0 if has_standbys else job.start_s
    if (smaller := roster.largest_fit(members + spares)) < roster.min_nodes:
        return None
    # A smaller job restarts twice, to shrink and to grow back. Meanwhile each second is worth only
    # `smaller / size` of a second's training.
    return 2 * job.start_s * size / smaller
