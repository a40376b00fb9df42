"""The leader's record of a job: all launchers, which of them have ranks, and the job's state.

`Membership` owns one `Roster`, and passes it to the modules that make its decisions.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice

from msgspec.structs import replace

from unbroken.cluster.leader.job_state import JobState, NodeState
from unbroken.cluster.leader.rules import Rules

MAX_MISSING = 64
"""The most missing members that the job's state names, because every launcher receives it."""

_CLOSED_BEATS = 3
"""A closed connection alone stops the workers only after this much silence, because a firewall may
have reset it.
"""


@dataclass(eq=False)
class Node:
    """A launcher's latest state, when the leader first and last heard of it, and whether its
    connection has closed.
    """

    state: NodeState
    arrived_s: float
    heard_s: float
    is_closed: bool = False
    is_tested: bool = False


class Roster:
    """The launchers of a job at the time `now_s`.

    Attributes:
        job: The state that the leader publishes next.
        nodes: All launchers by id. `own` is the leader's.
        members: Those that have ranks, by index.
        cut_off: The ids of the silent launchers that still write to the storage.
    """

    def __init__(self, own: NodeState, rules: Rules, now_s: float) -> None:
        self.job = JobState()
        self.rules = rules
        self.is_alone = rules.max_nodes == 1
        self.now_s = now_s
        self.own = Node(own, now_s, now_s)
        self.nodes = {own.id: self.own}
        self.members: dict[int, Node] = {}
        self.cut_off: frozenset[str] = frozenset()

    def hear(self, now_s: float, states: Iterable[NodeState], closed: Iterable[str]) -> None:
        """Take in the launchers' states, and the ids of those whose connection has just closed."""
        # The others' silence means nothing if this node was frozen.
        if now_s - self.now_s > self.rules.timeouts.suspect_s:
            for node in self.nodes.values():
                node.heard_s += now_s - self.now_s
        self.now_s = now_s

        for state in states:
            if state.id not in self.nodes:
                self.nodes[state.id] = Node(state, now_s, now_s)
            node = self.nodes[state.id]
            if state != node.state:
                node.state = state
                node.heard_s = now_s
                node.is_closed = False
        for name in closed:
            self.nodes[name].is_closed = True

    def is_suspect(self, node: Node) -> bool:
        """Return True if a launcher has left, its connection has closed, or it is silent.

        A suspect node gets no ranks. It counts as lost if there is a second sign: workers have
        failed, or a replacement has arrived.
        """
        return (
            node.is_closed
            or node.state.status == "left"
            or self.now_s - node.heard_s > self.rules.timeouts.suspect_s
        )

    def is_silent(self, node: Node) -> bool:
        """Return True for a suspect node that is not known to have exited."""
        return self.is_suspect(node) and not node.is_closed and node.state.status != "left"

    def is_lost(self, node: Node, waiting: list[Node]) -> bool:
        """Return True if a suspect member has exited, or was started again.

        In a job without spares, any `waiting` launcher is taken to be that new start. For a member
        that is only silent, see `silent_nodes.py`.
        """
        if not self.is_suspect(node):
            return False
        is_replaced = not self.rules.has_spares and bool(waiting)
        has_exited = (
            node.is_closed and self.now_s - node.heard_s > _CLOSED_BEATS * self.rules.beat_s
        )
        return is_replaced or has_exited or node.state.status == "left"

    @property
    def missed(self) -> list[str]:
        """The ids of the silent launchers whose beacons to read (`beacons.py`), members first."""
        since_s = self.now_s - self.rules.timeouts.missed_s
        members = set(self.members.values())
        quiet = [
            node
            for node in self.nodes.values()
            if node.heard_s < since_s and not node.is_closed and node.state.status != "left"
        ]
        # Only a silent member is a reason to look: a replaced node may stay silent for good.
        if members.isdisjoint(quiet):
            return []
        return [node.state.id for node in sorted(quiet, key=lambda node: node not in members)]

    @property
    def missing(self) -> dict[int, str]:
        """The names of the members that are silent or have exited, by index."""
        suspects = (
            (index, member.host)
            for index, member in enumerate(self.job.members)
            if self.is_suspect(self.nodes[member.id])
        )
        return dict(islice(suspects, MAX_MISSING))

    def status(self, node: Node) -> str:
        """Return the node's `status`, or "starting" if it has not reported on the current round."""
        # The node's last round was started by another leader.
        if node.state.round > self.job.round and node.state.status != "running":
            return "waiting"
        return node.state.status if node.state.round == self.job.round else "starting"

    def asked_to_end(self) -> NodeState | None:
        """Return a member whose signal asks the whole job to end."""
        return next(
            (
                node.state
                for node in self.members.values()
                if node.state.signal and not node.state.is_leaving
            ),
            None,
        )

    @property
    def min_nodes(self) -> int:
        """The fewest nodes that the job can run on."""
        counts = self._fitting_counts() if self.job.fits.is_required else []
        return min(counts, default=self.rules.min_nodes)

    def largest_fit(self, available: int) -> int:
        """Return how many of the available nodes should train: the most that keep the global batch,
        or else all.
        """
        available = min(available, self.rules.max_nodes)
        return max(
            (count for count in self._fitting_counts() if count <= available), default=available
        )

    def _fitting_counts(self) -> list[int]:
        """Return the numbers of nodes that keep the global batch, or [] if none is singled out."""
        workers = self.own.state.workers
        if not self.job.fits.sizes or any(member.workers != workers for member in self.job.members):
            return []
        counts = (size // workers for size in self.job.fits.sizes if size % workers == 0)
        return [count for count in counts if self.rules.min_nodes <= count <= self.rules.max_nodes]

    @property
    def knows_spares(self) -> bool:
        """False while spares may still be looking for a new leader."""
        return self.now_s - self.own.arrived_s > 4 * self.rules.beat_s

    def is_settled(self, nodes: Iterable[Node]) -> bool:
        """Return True once all these nodes have waited `last_call_s` for further nodes."""
        return all(self.now_s - node.arrived_s >= self.rules.last_call_s for node in nodes)

    @property
    def others_have_left(self) -> bool:
        """True when no other launcher still needs to read the job's state."""
        return all(self.is_suspect(node) for node in self.nodes.values() if node is not self.own)

    def reject(self, state: NodeState, why: str) -> None:
        """Tell a launcher to exit."""
        self.job = replace(self.job, rejected=self.job.rejected | {state.id: why})

    def end(self, code: int, reason: str) -> None:
        """Tell all launchers to exit."""
        self.job = replace(
            self.job,
            phase="ended",
            exit_code=code,
            reason=reason,
            test=None,
            waiting=None,
            was_asked_to_end=self.asked_to_end() is not None,
        )
