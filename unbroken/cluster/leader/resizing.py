"""Decide when a healthy job restarts on purpose: a node leaves or is drained, the job can grow, or
a part is slow.
"""

from __future__ import annotations

import math

from msgspec.structs import replace

from unbroken.cluster.leader.job_state import NodeState
from unbroken.cluster.leader.placement import moved
from unbroken.cluster.leader.roster import Node, Roster
from unbroken.cluster.leader.seating import room_of, usable_spares
from unbroken.cluster.leader.slow_parts import SlowParts


class Resizing:
    """Watches a running job for a reason to change its nodes."""

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self._slow_parts = SlowParts()
        self._drain_since_s = math.inf

    def restarted(self) -> None:
        """Forget the last round."""
        self._drain_since_s = math.inf
        self._slow_parts.restarted()

    def reason(self, waiting: list[Node], *, is_training: bool) -> str:
        """Return why the workers should commit and restart now, or ""."""
        roster = self._roster
        states = [node.state for node in roster.members.values()]
        # It may have no ranks, as after a drain.
        leader = [] if roster.own.state.stays else [roster.own.state]
        spares = usable_spares(roster, waiting)
        if leaving := next((state for state in (*states, *leader) if state.is_leaving), None):
            # While the workers commit.
            self._prepare([state for state in states if state.is_leaving], spares)
            return f"{leaving} leaves the job"
        if not is_training or roster.asked_to_end():
            return ""
        drained = [
            state for state in states if state.drain and (spares or len(states) > roster.min_nodes)
        ]
        is_ready = self._prepare(drained, spares)
        if drained:
            late = (
                ""
                if is_ready or not roster.job.preparing
                else " (without waiting for its spare to be ready)"
            )
            return (
                f"{drained[0]} is drained{late}: {drained[0].drain}"
                if is_ready or self._is_overdue(drained)
                else ""
            )
        size = roster.largest_fit(len(states) + len(spares))
        if size > len(states) and (size == roster.rules.max_nodes or roster.is_settled(spares)):
            return f"the job grows from {len(states)} to {size} nodes"
        return self._replace_slow_part(states, waiting)

    def _replace_slow_part(self, states: list[NodeState], waiting: list[Node]) -> str:
        """Return the reason for a restart, or "".

        A move that has not helped is taken back without one.
        """
        roster = self._roster
        if any(state.round != roster.job.round for state in states):
            return ""
        move, undone = self._slow_parts.look(
            roster.now_s, roster.job, states, lambda index: room_of(roster, index, waiting)
        )
        if move is not None or undone:
            roster.job = moved(roster.job, move, undone)
        return "" if move is None else f"{move.outcome}, because {move.reason}"

    def _prepare(self, drained: list[NodeState], spares: list[Node]) -> bool:
        """Ask the spares that will replace the drained nodes to prepare.

        Returns True once all have.
        """
        roster = self._roster
        asked = (
            [node.state for node in spares[: len(drained)]]
            if any(state.prepare_s is not None for state in drained)
            else []
        )
        roster.job = replace(roster.job, preparing=tuple(state.id for state in asked))
        self._drain_since_s = min(self._drain_since_s, roster.now_s) if drained else math.inf
        return all(state.is_prepared for state in asked)

    def _is_overdue(self, drained: list[NodeState]) -> bool:
        return any(
            self._roster.now_s - self._drain_since_s >= (state.prepare_s or 0) for state in drained
        )
