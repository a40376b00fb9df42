"""Choose which launchers get a node index, and so ranks, in the next round.

A node keeps its index, so its ranks stay with their memory snapshots. If node 1 of three is lost,
nodes 0 and 2 stay as they are, and a spare takes index 1.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable

from msgspec.structs import replace

from unbroken.cluster.leader.placement import excluded_nodes, room_for, with_workers
from unbroken.cluster.leader.roster import Node, Roster
from unbroken.core.restarts.isolation import Room


def assign(roster: Roster, waiting: list[Node]) -> None:
    """Fill `roster.members` with the nodes of the next round.

    An index goes to the node that had it in the last round, or else to one that asks for it with
    `--node-rank`. The remaining indexes go to the remaining nodes, in the order of `_preference`.
    """
    rules, out = roster.rules, excluded_nodes(roster.job.moves)
    held = {roster.nodes[member.id]: index for index, member in enumerate(roster.job.members)}
    nodes = not_evicted(roster, (*roster.members.values(), *waiting))
    nodes = [node for node in nodes if not roster.is_suspect(node) and not node.state.is_leaving]
    unwanted = {node for node in nodes if node.state.drain or node.state.id in out}
    nodes.sort(key=lambda node: (node in unwanted, node not in held, _preference(node)))
    # Drained and set-aside nodes sort last, and are kept only to reach the minimum size.
    del nodes[max(roster.min_nodes, len(nodes) - len(unwanted)) :]
    # If only a smaller job keeps the global batch, drop the newcomers and the highest indexes.
    if (count := roster.largest_fit(len(nodes))) < min(len(nodes), rules.max_nodes):
        nodes = sorted(nodes, key=lambda node: held.get(node, rules.max_nodes))[:count]
    roster.members = {}
    others = []
    for node in nodes:
        index = held.get(node, node.state.index)
        is_free = index is not None and index < rules.max_nodes and index not in roster.members
        if index is not None and is_free and (node in held or _fits(roster, node, index)):
            roster.members[index] = node
        elif index is None or rules.has_spares:
            others.append(node)
    free = [index for index in range(rules.max_nodes) if index not in roster.members]
    for index in free:
        if chosen := next((node for node in others if _fits(roster, node, index)), None):
            others.remove(chosen)
            roster.members[index] = chosen


def can_start_anew(roster: Roster, waiting: list[Node]) -> bool:
    """Return True if a restart of all workers would find enough nodes, without a drained spare."""
    trial = copy.copy(roster)
    assign(trial, [node for node in waiting if not node.state.drain])
    count = len(trial.members)
    return count == roster.rules.max_nodes or (count >= roster.min_nodes and roster.knows_spares)


def _fits(roster: Roster, node: Node, index: int) -> bool:
    """In a job of a fixed size, a node fits an index if it has as many workers as that one had."""
    state, before = node.state, roster.job.members
    is_fixed = (
        roster.rules.min_nodes == roster.rules.max_nodes and state.min_workers >= state.workers
    )
    return not is_fixed or index >= len(before) or before[index].workers == state.workers


def usable_spares(roster: Roster, waiting: list[Node]) -> list[Node]:
    """Return the waiting launchers that are neither drained nor excluded, the best first."""
    out = excluded_nodes(roster.job.moves)
    return sorted(
        (node for node in waiting if not node.state.drain and node.state.id not in out),
        key=_preference,
    )


def spares_for(roster: Roster, gone: list[int], waiting: list[Node]) -> dict[int, Node]:
    """Choose launchers that can take over these indexes without changing any rank."""
    ordered = sorted(
        usable_spares(roster, waiting), key=lambda node: (node.state.risk, node.arrived_s)
    )
    spares = [
        node
        for node in ordered
        if node.state.status == "waiting" and node.state.round <= roster.job.round
    ]
    sizes = {
        state.id: state.workers
        for state in with_workers([node.state for node in spares], roster.job.moves)
    }
    chosen = {}
    for index in gone:
        fitting = (
            one for one in spares if roster.rules.has_spares or one.state.index in (None, index)
        )
        if spare := next(
            (one for one in fitting if sizes[one.state.id] == roster.job.members[index].workers),
            None,
        ):
            spares.remove(spare)
            chosen[index] = spare
    return chosen


def not_evicted(roster: Roster, nodes: Iterable[Node]) -> list[Node]:
    """Leave out the nodes that are known to be broken. One that was only set aside stays."""
    evicted = {
        launcher
        for launcher, move in excluded_nodes(roster.job.moves).items()
        if move.kind == "evict"
    }
    return [node for node in nodes if node.state.id not in evicted]


def room_of(roster: Roster, index: int, waiting: list[Node]) -> Room:
    """Describe where else the ranks of this member could run."""
    spares = sorted(
        (node for node in waiting if roster.rules.has_spares and not node.state.drain),
        key=_preference,
    )
    members = [node.state for node in roster.members.values()]
    return room_for(
        index,
        members,
        [node.state for node in spares],
        roster.job.moves,
        min_nodes=roster.min_nodes,
    )


def forget_old_moves(roster: Roster) -> None:
    """Drop the moves whose launcher has exited, or whose excluded node has ranks again."""
    if not roster.job.moves:
        return
    members, kept = {member.id for member in roster.job.members}, []
    for move in roster.job.moves:
        node, is_member = roster.nodes.get(move.part.launcher), move.part.launcher in members
        has_exited = (
            node is not None and (node.is_closed or node.state.status == "left") and not is_member
        )
        # A new leader has never heard of a launcher that exited before its time.
        has_exited |= node is None and any(
            other.state.host == move.part.node for other in roster.nodes.values()
        )
        is_back = is_member and not move.part.device and move.kind != "exchange"
        if not (has_exited or is_back):
            kept.append(move)
    roster.job = replace(roster.job, moves=tuple(kept))


def _preference(node: Node) -> tuple[int, int, float]:
    """Order the candidates for an index: the healthiest first, then those that have trained most
    recently.
    """
    return node.state.risk, -node.state.round, node.arrived_s
