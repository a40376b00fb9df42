"""Build the coordinator's tasks and copy orders, so that each names only the nodes that its
receiver needs to know. Sending all n nodes the list of all n parts would cost n² bytes.

A node's *layout* is the set of tensors and shards that it holds. Under DDP, 1,000 nodes have one
layout. To compare replicas, or to choose what to copy, a node needs each distinct layout, and must
know whether a second node has it. Two nodes per layout, its *representatives*, are enough for that.
To write its share of a checkpoint, a node also needs its *neighbours*: the nodes that store shards
of the same tensors.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from msgspec.structs import replace

from unbroken.agent.peer_copy import divert, pair_up
from unbroken.agent.peer_messages import CopyPart, Prepare, Task, Write
from unbroken.checkpoint.placement import Placement
from unbroken.core.protocol.messages import SnapshotPart
from unbroken.snapshot.slot_table import SnapshotId

NODES_PER_GROUP = 256
"""Each group of this many nodes gets other representatives. That spreads the load, because every
node asks its representatives for a layout that it does not know yet.
"""


class Directory:
    """Builds each node's message about one snapshot. A `node` is an index into `parts`, which are
    in rank order.
    """

    def __init__(self, parts: Sequence[SnapshotPart]) -> None:
        self._parts = tuple(parts)
        alike: dict[str | int, list[SnapshotPart]] = {}
        for node, part in enumerate(parts):
            alike.setdefault(part.layout_id or node, []).append(part)
        self._alike = list(alike.values())
        # With at most two nodes per layout, every part is a representative.
        self._is_whole = all(len(of_layout) <= 2 for of_layout in self._alike)
        self._groups: dict[int, tuple[SnapshotPart, ...]] = {}

    def representatives(self, node: int) -> tuple[SnapshotPart, ...]:
        """Return the representatives for a node.

        A position has the same layout in every node's list, so fingerprints are comparable.
        """
        if self._is_whole:
            return self._parts
        group = node // NODES_PER_GROUP
        if group not in self._groups:
            first = group * NODES_PER_GROUP
            self._groups[group] = tuple(
                part
                for alike in self._alike
                # A group that begins halfway through the nodes starts halfway through `alike`.
                for part in _pair(alike, first * len(alike) // len(self._parts))
            )
        return self._groups[group]

    def tasks(self, request: Prepare | Write, snapshot: SnapshotId) -> list[Task]:
        """Return the task of each node."""
        if self._is_whole:
            return [Task(request, snapshot, self._parts, node) for node in range(len(self._parts))]
        neighbours = _neighbours(request.ticket.placement) if isinstance(request, Write) else {}
        tasks = []
        for node in range(len(self._parts)):
            near = {other: self._parts[other] for other in neighbours.get(node, (node,))}
            tasks.append(Task(request, snapshot, self.representatives(node), node, near=near))
        return tasks

    def copy_orders(
        self,
        snapshot: SnapshotId,
        agents: Sequence[str],
        bytes_per_s: float,
        avoided: Collection[int],
        risks: Mapping[int, int],
    ) -> list[tuple[str, CopyPart]]:
        """Return orders, each with its agent, that give every part a copy.

        `agents` hold the parts. For `avoided` and `risks`, see `divert`.
        """
        orders = [
            (agents[node], CopyPart(snapshot, self._parts, source, bytes_per_s))
            for node, source in pair_up(self._parts, risks).items()
        ]
        orders = divert(orders, avoided, risks)
        if self._is_whole:
            return orders
        node_of = {agent: node for node, agent in enumerate(agents)}
        return [(agent, self._narrow(order, node_of[agent])) for agent, order in orders]

    def _narrow(self, order: CopyPart, target: int) -> CopyPart:
        parts = self.representatives(target)
        # `source` indexes `(*parts, *ends)`, so `len(parts)` is the part to copy. Either of the
        # `ends` may also be a representative, because the node finds its own part by the first
        # match.
        return replace(
            order,
            parts=parts,
            ends=(self._parts[order.source], self._parts[target]),
            source=len(parts),
        )


def _pair(alike: list[SnapshotPart], start: int) -> list[SnapshotPart]:
    """Choose two representatives, from different failure domains if possible.

    Whichever node is copied, one of the two is then outside that node's domain.
    """
    if len(alike) <= 2:
        return alike
    others = (alike[(start + step) % len(alike)] for step in range(1, len(alike)))
    following = alike[(start + 1) % len(alike)]
    return [
        alike[start],
        next((part for part in others if part.domain != alike[start].domain), following),
    ]


def _neighbours(placement: bytes) -> dict[int, set[int]]:
    """Return, for each node that stores anything, the nodes that store parts of the
    same tensors.
    """
    found: dict[int, set[int]] = {}
    for nodes in {
        frozenset(shard.node for shard in layout) for layout in Placement.decode(placement).layouts
    }:
        for node in nodes:
            found.setdefault(node, set()).update(nodes)
    return found
