"""Choose the nodes that keep each other's step records."""

from __future__ import annotations

from unbroken.core.codec.digest import text_digest
from unbroken.core.rescue_messages import Address, Pair
from unbroken.state import sharded
from unbroken.state.training_state import TrainingState
from unbroken.training.context import RunContext


def pair_nodes(context: RunContext, address: Address | None) -> Pair | None:
    """Return this node's guardian and ward, or None if no other node has replicas of its ranks. Call on all ranks.

    Args:
        context: The session's context.
        address: Where this node's agent takes step records, or None if it takes none.
    """
    groups, rank = context.nodes.groups, context.exchange.rank
    if len(groups) == 1:
        return None
    told = context.exchange.share((_shards_of(context.state, rank), address), tuple[str, Address | None])
    own = {told[other][0] for other in context.nodes.own_ranks}
    ring = [ranks[0] for ranks in groups if told[ranks[0]][1] is not None and {told[other][0] for other in ranks} == own]
    if len(ring) == 1 or context.nodes.first_rank not in ring:
        return None

    # Neighbours often share a rack, so the guardian is half way around the ring.
    position, half = ring.index(context.nodes.first_rank), len(ring) // 2
    guardian, ward = told[ring[(position + half) % len(ring)]][1], told[ring[position - half]][1]
    assert guardian is not None and ward is not None
    return Pair(guardian=guardian, ward=ward)


def _shards_of(state: TrainingState, rank: int) -> str:
    """Return a name that is equal on replicas."""
    if state.parts.divider is not None:
        return state.parts.divider.replica_name() or str(rank)
    stages = state.parts.stages
    if state.is_sharded and stages is None and not sharded.is_sharded(state.parts.models):  # ZeRO and FSDP1
        return str(rank)
    boxes = (str(sharded.box_of(parameter)) for parameter in state.parameters().values())
    return text_digest("" if stages is None else stages.prefix, *boxes)[:16]
