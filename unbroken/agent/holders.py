"""Tell a new node which agents to ask for its state, before it has joined the coordinator.

The coordinator answers that over `snapshot.transfer`. Its lease has its address and, because it may
be the node that was lost, also the answer for node 0.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Sequence

from msgspec import Struct

from unbroken.core.protocol.messages import SnapshotPart
from unbroken.snapshot.download import MAX_HOLDERS

LEASE_KEY = "holders"


class Published(Struct, frozen=True):
    """What the coordinator's lease says about the nodes' memory."""

    secret_file: str
    coordinator: SnapshotPart
    of_first_node: tuple[SnapshotPart, ...]


class HolderIndex:
    """The parts that each node has had last. A lost node stays, so use one for each generation.

    `choose` is thread-safe.
    """

    def __init__(self) -> None:
        self._nodes: dict[int, Sequence[SnapshotPart]] = {}

    def update(self, nodes: Iterable[Sequence[SnapshotPart]]) -> None:
        """Take in the parts of each node's snapshots, oldest first and with its own part first."""
        known = dict(self._nodes)
        for parts in nodes:
            before = known.get(parts[0].ranks[0], ())
            # The copy of the newest snapshot may still be on its way.
            if len(parts) > 1 or before[:1] != parts[:1]:
                known[parts[0].ranks[0]] = parts
        self._nodes = known

    def choose(self, first_rank: int) -> tuple[SnapshotPart, ...]:
        """Return a part of each agent that is likely to hold the state of a node.

        Those with its copy come first, then its replicas, and then its neighbours.
        """
        nodes = self._nodes
        layout = nodes[first_rank][0].layout_id if first_rank in nodes else None

        def distance(rank: int) -> tuple[bool, bool, int]:
            own, *copies = nodes[rank]
            has_copy = any(first_rank in copy.ranks for copy in copies)
            return not has_copy, own.layout_id != layout, abs(rank - first_rank)

        nearest = heapq.nsmallest(MAX_HOLDERS, nodes.keys() - {first_rank}, key=distance)
        # A node that has stood in for lost ranks in a rescue is listed twice.
        parts = (nodes[rank][0] for rank in nearest)
        return tuple({(part.host, part.port): part for part in parts}.values())
