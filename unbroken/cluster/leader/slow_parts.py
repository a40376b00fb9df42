"""Replace a device or node that stays much slower than its peers.

This module does no I/O and reads no clock.

The part is set aside at a step boundary, so no step is lost. If the same rank is slow on the spare
too, its work is the cause, and the move is taken back.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import median_low
from typing import NamedTuple

from unbroken.cluster.leader.job_state import JobState, NodeState
from unbroken.cluster.leader.placement import place_of, place_of_worker
from unbroken.core.protocol.pace import Pace
from unbroken.core.restarts.failures import Move
from unbroken.core.restarts.isolation import Room

SLOW_FACTOR = 1.5
"""A free spare replaces a device or node that stays this many times slower than its peers."""
MIN_LOSS = 0.1
"""The share of the job's time that a slow rank must cost. Less is within the noise of sampling."""

STEP_OVER_FORWARD = 3
"""Only the forward pass is sampled. The backward pass computes about twice as much."""

CONFIRM_S = 30.0
CONFIRM_REPORTS = 3
LOOK_S = 2.0

MAX_MISTAKES = 2
"""After this many moves in vain, the ranks are taken to have unequal work, as in a pipeline."""

_WHOLE_NODE = -1
"""Stands for the local rank when several ranks of one node are slow."""


class _Slow(NamedTuple):
    """The node with the slowest rank.

    Attributes:
        node: The node's index.
        local_ranks: The node's slow ranks, the slowest first.
        factor: How many times as long as its peers the slowest rank computes.
        loss: The share of the job's time that this costs.
    """

    node: int
    local_ranks: tuple[int, ...]
    factor: float
    loss: float


class SlowParts:
    """Decides when a slow device or node should give way to a spare.

    The job's leader calls `look` while the job runs, and `restarted` whenever the workers start
    again.
    """

    def __init__(self) -> None:
        self._looked_s = self._since_s = 0.0
        self._watched: tuple[int, int] | None = None
        self._moves: dict[int, Move] = {}
        self._nodes_with_more_work: set[int] = set()

    def restarted(self) -> None:
        """Forget the measurements, which were those of other workers."""
        self._watched = None

    def look(
        self,
        now_s: float,
        job: JobState,
        members: Sequence[NodeState],
        room_for: Callable[[int], Room],
    ) -> tuple[Move | None, tuple[Move, ...]]:
        """Return the move to a spare that is due, or None, and the earlier moves to take back.

        `room_for` returns the spares that are available to the node with a given index.
        """
        if now_s - self._looked_s < LOOK_S or len(self._nodes_with_more_work) >= MAX_MISTAKES:
            return None, ()
        self._looked_s = now_s
        slow = _slowest(members, self._nodes_with_more_work)
        watched = slow and (
            slow.node,
            slow.local_ranks[0] if len(slow.local_ranks) == 1 else _WHOLE_NODE,
        )
        # The slowdown is timed anew whenever another part becomes the slowest.
        if watched != self._watched:
            self._watched = watched
            self._since_s = now_s
        if slow is None or not _is_worth_it(slow, members[slow.node], now_s - self._since_s):
            return None, ()

        earlier, state = self._moves.pop(slow.node, None), members[slow.node]
        undone = (earlier,) if earlier is not None and earlier in job.moves else ()
        # One slow rank points to its device. Several slow ranks point to their node.
        part = (
            place_of_worker(state, slow.local_ranks[0], job.moves)
            if len(slow.local_ranks) == 1
            else place_of(state)
        )
        # The rank has been moved before, and is slow on the spare too.
        has_followed = earlier is not None and earlier.to is not None and earlier.to.contains(part)
        # After a move to another device, the node may still be the cause, so a spare node is tried
        # next. After a move to another node, no hardware is left to suspect.
        has_followed_to_node = has_followed and earlier is not None and not earlier.part.device
        room, spare = room_for(slow.node), None
        if part.device and room.spare_devices and not has_followed:
            spare = room.spare_devices[0]
        elif room.spare_nodes and not has_followed_to_node:
            part, spare = part.whole_node, room.spare_nodes[0]
        if spare is None:
            if has_followed:
                # The slowness has followed the rank, so its work is the cause.
                self._nodes_with_more_work.add(slow.node)
            return None, undone if has_followed else ()
        reason = (
            f"it has computed {slow.factor:.1f} times as long as its peers for "
            f"{now_s - self._since_s:.0f} s"
        )
        self._moves[slow.node] = move = Move(kind="set_aside", part=part, to=spare, reason=reason)
        return move, undone if has_followed else ()


def _slowest(members: Sequence[NodeState], ignored_nodes: set[int]) -> _Slow | None:
    """Return the node whose slowest rank costs the job most, or None if no rank is slow."""
    paces = [pace for state in members for pace in state.paces]
    if len(paces) < 2 or not all(state.paces for state in members):
        return None
    usual_share = median_low(pace.forward_share / pace.units for pace in paces)
    usual_probe_s = median_low(pace.probe_s for pace in paces)

    def delay(pace: Pace) -> tuple[float, float]:
        """Return the share of the job's time that a rank costs, and how many times as long as its
        peers it needs.

        There are two measures, and the worse one counts: the rank's time in the forward pass, and
        its accelerator's time for a fixed matrix product (the *probe*).
        """
        expected = max(usual_share * pace.units, 0.01)
        excess, factor = pace.forward_share - expected, pace.forward_share / expected
        found = [(0.0, 1.0)]
        if excess >= MIN_LOSS and factor >= SLOW_FACTOR:
            # A rank that needs `factor` times as long cannot cost more than 1 - 1 / factor.
            found.append((min(STEP_OVER_FORWARD * excess, 1 - 1 / factor), factor))
        if usual_probe_s and pace.probe_s >= SLOW_FACTOR * usual_probe_s:
            found.append((1 - usual_probe_s / pace.probe_s, pace.probe_s / usual_probe_s))
        return max(found)

    slowest: _Slow | None = None
    for index, state in enumerate(members):
        slow = sorted(
            ((*delay(pace), local) for local, pace in enumerate(state.paces)), reverse=True
        )
        loss, factor, _ = slow[0]
        if index not in ignored_nodes and loss > (slowest.loss if slowest else 0.0):
            slowest = _Slow(index, tuple(local for lost, _, local in slow if lost), factor, loss)
    return slowest


def _is_worth_it(slow: _Slow, state: NodeState, lasted_s: float) -> bool:
    """Return True if a slowdown justifies the restart that a move needs.

    A slowdown may end at any time. So the job restarts only once the slowdown has cost as much as a
    restart, and only if the rest of the run would lose as much too. With a loss of 20 % and a
    restart of 60 s, that is after 300 s.
    """
    pace = state.paces[slow.local_ranks[0]]
    is_confirmed = lasted_s >= max(CONFIRM_S, CONFIRM_REPORTS * pace.window_s)
    horizon_s = lasted_s if pace.left_s is None else min(lasted_s, pace.left_s)
    return is_confirmed and slow.loss * horizon_s > state.start_s
