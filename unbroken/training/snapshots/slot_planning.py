"""Divide the staging of a snapshot among the ranks of a node, and plan the memory for
their slots.
"""

from __future__ import annotations

from unbroken.core.messages import Status, StatusReply
from unbroken.core.os import available_memory_bytes
from unbroken.snapshot.capture.copying import Replicas, layout_of
from unbroken.state.tree import Item
from unbroken.training.session.context import RunContext
from unbroken.training.snapshots.memory_plan import (
    RankMemory,
    on_disk,
    plan_memory,
    rank_memory,
    remote_replicas,
    with_third_slot,
)
from unbroken.training.snapshots.snapshotter import Snapshots
from unbroken.worker.link import Ask, tell


def plan_slots(
    context: RunContext,
    snapshots: Snapshots,
    items: list[Item],
    future: list[Item],
    *,
    rank: int,
    gradient_bytes: int,
) -> int:
    """Set the `replicas` and the `memory` plan of `snapshots`, and return the size of this rank's
    slots.

    Call on all ranks.

    Args:
        context: The run.
        snapshots: This rank's.
        items: The state as it is now.
        future: The optimizer state that the first step will add.
        rank: This process's.
        gradient_bytes: The memory that the reduction of gradients needs.
    """
    exchange = context.exchange
    node_ranks = context.nodes.own_ranks

    # Ranks of a node that hold the same pieces stage a part each.
    layouts = exchange.share(layout_of(items), tuple[str, str])
    snapshots.replicas = Replicas.among(rank, {other: layouts[other] for other in node_ranks})

    peer_nodes = []
    if context.config.peer_mb_per_s != 0:
        peer_nodes = [ranks for ranks in context.nodes.groups if rank not in ranks]
    remote = remote_replicas(rank, layouts, node_ranks) if peer_nodes else None
    own = rank_memory(
        items,
        future,
        rank=rank,
        replicas=snapshots.replicas,
        gradient_bytes=gradient_bytes,
        remote=remote,
    )

    # The slots that the agent has kept from before a restart are used again, so they count as free.
    status, _ = context.link.ask(Status(), StatusReply)
    free_bytes = available_memory_bytes() + status.facts.get("slots_bytes", 0)
    needs, free = zip(*exchange.share((own, free_bytes), tuple[RankMemory, int]), strict=True)

    # Any other node may be the one whose copy this node keeps.
    peer_bytes = max(
        (sum(needs[other].copy_bytes for other in ranks) for ranks in peer_nodes), default=0
    )
    node_needs = [needs[other] for other in node_ranks]
    node_free_bytes = min(free[other] for other in node_ranks)
    snapshots.memory = plan_memory(node_needs, node_free_bytes, peer_bytes)
    launch = tell(Ask())
    # The free memory at a start says nothing about the job's peak.
    if launch is not None and launch.lacks_memory:
        snapshots.memory = on_disk(snapshots.memory)

    # The coordinator assumes that all ranks have as many slots, so all get a third one or none
    # does.
    if context.config.snapshot_every != "off":
        larger = with_third_slot(snapshots.memory)
        if all(exchange.share(larger is not None, bool)):
            snapshots.memory = larger or snapshots.memory
    return own.slot_bytes
