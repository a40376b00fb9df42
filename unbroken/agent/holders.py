"""Tell a new node which agents to ask for its state, before it has joined the coordinator.

A *holder* is an agent that has the peer copy or a replica of that state. The new node
(`early_fetch.py`) reads the coordinator's address from the lease, and asks the coordinator for the
holders over `snapshot.transfer`. If the new node replaces node 0, there is no coordinator to ask,
so the lease itself names the holders of node 0's state.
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
    """The coordinator's record of the newest snapshot parts on each node, by the node's first rank.

    A lost node is never removed, so use a new index for each generation. `choose` is thread-safe.
    """

    def __init__(self) -> None:
        self._nodes: dict[int, Sequence[SnapshotPart]] = {}

    def update(self, nodes: Iterable[Sequence[SnapshotPart]]) -> None:
        """Take in the parts of each node's snapshots, oldest first and with its own part first."""
        known = dict(self._nodes)
        for parts in nodes:
            before = known.get(parts[0].ranks[0], ())
            # Keep an entry that lists a peer copy if the newest snapshot has no copy yet.
            if len(parts) > 1 or before[:1] != parts[:1]:
                known[parts[0].ranks[0]] = parts
        self._nodes = known

    def choose(self, first_rank: int) -> tuple[SnapshotPart, ...]:
        """Return the agents that are likely to hold a node's state, as one part of each.

        Agents with the node's peer copy come first, then its replicas, and then the nearest ranks.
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
