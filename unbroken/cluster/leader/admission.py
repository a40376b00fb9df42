"""Decide whether a launcher that has just arrived belongs to this job.

The leader rejects one that has, for example, another script or `--nnodes`, or whose `--node-rank`
is taken. If the settings differ before the first round, it ends the whole job.
"""

from __future__ import annotations

from unbroken.cluster.leader.job_state import SCRIPT_ARGUMENT, NodeState
from unbroken.cluster.leader.roster import Node, Roster
from unbroken.core.errors import Refused


def screen_newcomers(roster: Roster) -> list[Node]:
    """Reject the launchers that do not fit this job, and return those that wait for an index."""
    own = roster.own.state
    known = {node.state.id for node in roster.members.values()} | roster.job.rejected.keys()
    waiting = []
    for node in [
        node
        for node in roster.nodes.values()
        if node.state.id not in known and not roster.is_suspect(node)
    ]:
        state = node.state
        if difference := _difference(state, own):
            if roster.job.round >= 0 or state.config.get("--rdzv-id") != own.config.get(
                "--rdzv-id"
            ):
                roster.reject(state, difference)
            elif state.round >= 0:
                # The others were training: this node is the one that came back changed.
                roster.reject(own, difference)
            else:
                roster.end(Refused.exit_code, difference)
        elif not roster.rules.has_spares and _is_surplus(roster, node):
            size = roster.rules.max_nodes
            taken = f"all its {size} nodes" if state.index is None else f"a live node {state.index}"
            fix = (
                f"Check --nnodes and --node-rank. With --nnodes {size}:{size} on all nodes, "
                "further ones wait as spares"
            )
            roster.reject(state, f"{state} cannot join: the job already has {taken}. {fix}")
        elif not state.is_leaving:
            waiting.append(node)
    return waiting


def _is_surplus(roster: Roster, node: Node) -> bool:
    """Return True if each index that a newcomer could take has a holder that is known to live.

    The holder must have been heard after the newcomer arrived, which may be its replacement.
    """
    indexes = range(roster.rules.max_nodes) if node.state.index is None else [node.state.index]
    holders = map(roster.members.get, indexes)
    return all(
        one
        and one.heard_s > node.arrived_s + 1
        and not roster.is_suspect(one)
        and not one.state.is_leaving
        for one in holders
    )


def _difference(state: NodeState, own: NodeState) -> str:
    for key in own.config | state.config:
        found, expected = state.config.get(key, "none"), own.config.get(key, "none")
        if found == expected:
            continue
        if key.startswith(SCRIPT_ARGUMENT):  # only digests are published
            return (
                f"{state} and {own} differ in {key}. Give all nodes the same arguments and run "
                "folder; if they must differ, pass --rdzv-conf check_args=false on all nodes"
            )
        return f"{state} has {key} {found}, but {own} has {expected}. Use the same on all nodes"
    return ""
