"""Decide when a healthy job restarts on purpose: a node leaves or is drained, the job can grow, or
a part is slow.

A drain or a growth can wait, so the job trains on while standbys for its next nodes run the set-up.
It switches when they are ready, when they cannot be had, or when the time is up.
"""

from __future__ import annotations

import math

from unbroken.cluster.leader.job_state import NodeState
from unbroken.cluster.leader.placement import moved
from unbroken.cluster.leader.roster import Node, Roster
from unbroken.cluster.leader.seating import room_of, usable_spares
from unbroken.cluster.leader.slow_parts import SlowParts
from unbroken.cluster.leader.standby_groups import next_round, stages_of
from unbroken.core.limits import GRACE_S

SWITCH_S = 5.0
"""The time for a preemption notice to reach the leader, and its order to reach the workers."""


class Resizing:
    """Watches a running job for a reason to change its nodes.

    Attributes:
        planned: The nodes after the change that waits for its standbys, by index, if one does.
    """

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self._slow_parts = SlowParts()
        self._planned_s = math.inf
        self._preempted_s: dict[str, float] = {}
        self.planned: list[NodeState] = []

    def restarted(self) -> None:
        """Forget the last round."""
        self._cancel()
        self._slow_parts.restarted()

    def reason(self, waiting: list[Node], *, is_training: bool) -> str:
        """Return why the workers should commit and restart now, or "". Also sets `planned`.

        `is_training` is False once some node's workers have finished.
        """
        roster = self._roster
        states = [node.state for node in roster.members.values()]
        # Unless the workers can stay, the leader's leaving restarts them too, even if it has no
        # ranks, as after a drain.
        leader = [] if roster.own.state.stays else [roster.own.state]
        if leaving := next((state for state in (*states, *leader) if state.is_leaving), None):
            return f"{leaving} leaves the job"
        self._note_notices(states)
        if not is_training or roster.asked_to_end():
            self._cancel()
            return ""
        spares = usable_spares(roster, waiting)
        size = roster.largest_fit(len(states) + len(spares))
        drained = next((state for state in states if state.drain), None)
        if drained and (spares or len(states) > roster.min_nodes):
            change, why = f"{drained} is drained", f": {drained.drain}"
        elif size > len(states) and (size == roster.rules.max_nodes or roster.is_settled(spares)):
            change, why = f"the job grows from {len(states)} to {size} nodes", ""
        else:
            self._cancel()
            return self._replace_slow_part(states, waiting)
        # With a suspect member, the workers could not commit, and the next nodes are not known.
        if any(map(roster.is_suspect, roster.members.values())):
            return ""
        self._planned_s = min(self._planned_s, roster.now_s)
        self.planned = next_round(roster, waiting)
        stages = stages_of(roster.job, self.planned)
        limit_s = min(state.prepare_s or 0 for state in (*states, *self.planned))
        # Switch now if the standbys are ready, if one has ended, or if none can be started.
        if stages == {"waiting"} or "ended" in stages or not (self.planned and limit_s):
            return change + why
        if roster.now_s >= min(self._planned_s + limit_s, self._last_switch_s(states)):
            return f"{change} (without waiting for the standbys to be ready){why}"
        return ""

    def _cancel(self) -> None:
        self.planned = []
        self._planned_s = math.inf

    def _note_notices(self, states: list[NodeState]) -> None:
        """Convert each node's time until its preemption into a deadline on the leader's clock.

        The nodes' clocks differ, and a state may be old, so the earliest result counts.
        """
        known, now_s = self._preempted_s, self._roster.now_s
        self._preempted_s = {
            state.id: min(known.get(state.id, math.inf), now_s + state.notice_s)
            for state in states
            if state.notice_s is not None
        }

    def _last_switch_s(self, states: list[NodeState]) -> float:
        """Return the last time to switch: two steps and commits before the first preemption."""
        if not self._preempted_s:
            return math.inf
        paces = [pace for state in states for pace in state.paces]
        if not paces:
            return -math.inf
        step_s = max(pace.step_s for pace in paces)
        commit_s = max(pace.write_s for pace in paces) or GRACE_S
        return min(self._preempted_s.values()) - 2 * (step_s + commit_s) - SWITCH_S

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
