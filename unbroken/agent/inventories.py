"""The coordinator's index of the followers' inventories: their workers and memory snapshots.

A new inventory updates only the entries of its own node, so it costs the same in a job of any size.
`ClusterTable` reads the index to find the complete snapshots.

A *part* consists of the snapshots of one node's ranks. A node lists its own part (the *original*)
first, and then its copies of other nodes' parts.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from unbroken.agent.peer_messages import Inventory, LocalSnapshot
from unbroken.core.protocol.messages import SnapshotPart
from unbroken.snapshot.slot_table import SnapshotId


@dataclass
class RemoteSnapshot:
    """What the followers have of one snapshot.

    Attributes:
        parts: The parts on each node, by agent id.
        num_ranks: The ranks of all parts. A rank counts once more for each copy.
        num_unheld: The nodes that have not protected their slots.
        num_copying: The nodes that have not finished copying their peer.
        originals_version: Changes whenever a node's own part does.
        version: Changes whenever any part does.
    """

    parts: dict[str, tuple[SnapshotPart, ...]] = field(default_factory=dict)
    num_ranks: int = 0
    num_unheld: int = 0
    num_copying: int = 0
    originals_version: int = 0
    version: int = 0

    def count(self, one: LocalSnapshot, sign: int) -> None:
        """Add a node to the counts, or subtract it if `sign` is -1."""
        self.num_ranks += sign * sum(len(part.ranks) for part in one.parts)
        self.num_unheld += sign * (not one.held)
        self.num_copying += sign * (not one.is_copy_done)


class Inventories:
    """The newest list of snapshots that each follower has sent.

    Change it only with `put` and `pop`.

    Attributes:
        by_agent: The last inventory of each follower.
        agent_of: The follower that each remote worker is connected to.
        snapshots: The snapshots of which any follower has a part.
        nodes_version: Changes whenever a follower comes or goes, or its workers do.
        parts_version: Changes whenever a part of any snapshot does.
    """

    def __init__(self) -> None:
        self.by_agent: dict[str, Inventory] = {}
        self.agent_of: dict[int, str] = {}
        self.snapshots: dict[SnapshotId, RemoteSnapshot] = {}
        self.nodes_version = 0
        self.parts_version = 0

    def put(self, agent: str, inventory: Inventory) -> None:
        """Replace a follower's inventory."""
        old = self.by_agent.get(agent)
        self.by_agent[agent] = inventory
        if old is None or old.ranks != inventory.ranks:
            self._move_ranks(agent, old.ranks if old else (), inventory.ranks)
        self._move_snapshots(agent, old.snapshots if old else (), inventory.snapshots)

    def pop(self, agent: str) -> Inventory | None:
        """Forget a follower, and return its last inventory."""
        old = self.by_agent.pop(agent, None)
        if old is not None:
            self._move_ranks(agent, old.ranks, ())
            self._move_snapshots(agent, old.snapshots, ())
        return old

    def _move_ranks(self, agent: str, old: tuple[int, ...], new: tuple[int, ...]) -> None:
        self.nodes_version += 1
        for rank in old:
            # The node that has replaced this one may have reported the rank already.
            if self.agent_of.get(rank) == agent:
                del self.agent_of[rank]
        self.agent_of.update(dict.fromkeys(new, agent))

    def _move_snapshots(
        self, agent: str, old: tuple[LocalSnapshot, ...], new: tuple[LocalSnapshot, ...]
    ) -> None:
        if old == new:
            return
        for one in new:
            if one.id not in self.snapshots:
                self.snapshots[one.id] = RemoteSnapshot()
            self.snapshots[one.id].count(one, 1)
            self._set_parts(agent, one.id, one.parts)
        remaining = {one.id for one in new}
        for one in old:
            self.snapshots[one.id].count(one, -1)
            if one.id not in remaining:
                self._set_parts(agent, one.id, ())

    def _set_parts(self, agent: str, snapshot: SnapshotId, parts: tuple[SnapshotPart, ...]) -> None:
        remote = self.snapshots[snapshot]
        old = remote.parts.get(agent, ())
        if old == parts:
            return
        self.parts_version += 1
        remote.version = self.parts_version
        if old[:1] != parts[:1]:
            remote.originals_version = self.parts_version
        if parts:
            remote.parts[agent] = parts
            return
        del remote.parts[agent]
        if not remote.parts:
            del self.snapshots[snapshot]
