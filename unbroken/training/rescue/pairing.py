"""Choose the nodes that keep each other's step records, so that a lost node can be rescued.

A node sends its records to its *guardian*, and keeps those of its *ward*. Both have replicas of its
state, so the guardian can write the node's snapshots if the node is lost.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from unbroken.core.codec.digest import text_digest
from unbroken.core.protocol.rescue_messages import Address, Pair
from unbroken.state import sharded
from unbroken.state.training_state import TrainingState
from unbroken.training.connections import Connections
from unbroken.training.live_state import LiveState


class Pairing(NamedTuple):
    """Where the replicas are, in a job of several nodes.

    Attributes:
        pair: This node's guardian and ward, or None if no other node has replicas of its ranks.
        unique_ranks: The ranks of which there is no replica.
    """

    pair: Pair | None = None
    unique_ranks: frozenset[int] = frozenset()


def pair_nodes(connections: Connections, live: LiveState, address: Address | None) -> Pairing:
    """Find the replicas of all ranks. Call on all ranks.

    Args:
        address: Where this node's agent takes step records, or None if it takes none.
    """
    groups, rank = connections.nodes.groups, connections.exchange.rank
    if len(groups) == 1:
        return Pairing()
    told = connections.exchange.share(
        (_shards_of(live.state, rank), address), tuple[str, Address | None]
    )
    num_holders = Counter(shards for shards, _ in told)
    unique_ranks = frozenset(
        other for other, (shards, _) in enumerate(told) if num_holders[shards] == 1
    )
    own = {told[other][0] for other in connections.nodes.own_ranks}
    # The ring has the first rank of each node that takes records and holds this node's shards.
    ring = [
        ranks[0]
        for ranks in groups
        if told[ranks[0]][1] is not None and {told[other][0] for other in ranks} == own
    ]
    if len(ring) == 1 or connections.nodes.first_rank not in ring:
        return Pairing(None, unique_ranks)

    # Neighbours often share a rack, so the guardian is half way around the ring.
    position, half = ring.index(connections.nodes.first_rank), len(ring) // 2
    guardian, ward = told[ring[(position + half) % len(ring)]][1], told[ring[position - half]][1]
    assert guardian is not None and ward is not None
    return Pairing(Pair(guardian=guardian, ward=ward), unique_ranks)


def _shards_of(state: TrainingState, rank: int) -> str:
    """Return a name that is equal on replicas."""
    if state.parts.divider is not None:
        return state.parts.divider.replica_name() or str(rank)
    stages = state.parts.stages
    # Under ZeRO and FSDP1, each rank counts as having no replica.
    if state.is_sharded and stages is None and not sharded.is_sharded(state.parts.models):
        return str(rank)
    boxes = (str(sharded.box_of(parameter)) for parameter in state.parameters().values())
    return text_digest("" if stages is None else stages.prefix, *boxes)[:16]
