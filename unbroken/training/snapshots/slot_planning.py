"""Divide the copying of a snapshot among the ranks of a node, and plan the memory for their slots.

Eight DDP ranks hold the same weights, so each copies (*stages*) about an eighth of them.
`Checkpointer.reserve` makes the plan after each restore or regrouping.
"""

from __future__ import annotations

from typing import NamedTuple

from unbroken.core.host.os import available_memory_bytes
from unbroken.core.ports import unix_time
from unbroken.core.protocol.messages import Status, StatusReply
from unbroken.health.low_memory import has_run_out
from unbroken.snapshot.capture.copying import Replicas, layout_of
from unbroken.state.tree import Item
from unbroken.training.connections import Connections
from unbroken.training.settings import RunSettings
from unbroken.training.snapshots.memory_plan import (
    MemoryPlan,
    RankMemory,
    on_disk,
    plan_memory,
    rank_memory,
    remote_replicas,
    with_third_slot,
)
from unbroken.worker.link import Ask, tell


class SlotPlan(NamedTuple):
    """The ranks that share the staging, where the slots go, and the size of this rank's."""

    replicas: Replicas
    memory: MemoryPlan
    slot_bytes: int


def plan_slots(
    settings: RunSettings,
    connections: Connections,
    items: list[Item],
    future: list[Item],
    *,
    gradient_bytes: int,
) -> SlotPlan:
    """Agree on the slots of this node's ranks. Call on all ranks.

    Args:
        items: The state as it is now.
        future: The optimizer state that the first step will add.
        gradient_bytes: The memory that the reduction of gradients needs.
    """
    exchange = connections.exchange
    rank = exchange.rank
    node_ranks = connections.nodes.own_ranks

    # Ranks of a node that hold the same pieces stage a part each.
    layouts = exchange.share(layout_of(items), tuple[str, str])
    replicas = Replicas.in_job(rank, layouts, node_ranks)

    peer_nodes = []
    if settings.config.peer_mb_per_s != 0:
        peer_nodes = [ranks for ranks in connections.nodes.groups if rank not in ranks]
    remote = remote_replicas(rank, layouts, node_ranks) if peer_nodes else None
    own = rank_memory(
        items,
        future,
        rank=rank,
        replicas=replicas,
        gradient_bytes=gradient_bytes,
        remote=remote,
    )

    # The slots that the agent has kept from before a restart are used again, so they count as free.
    status, _ = connections.link.ask(Status(), StatusReply)
    free_bytes = available_memory_bytes() + status.facts.get("slots_bytes", 0)
    was_killed = rank == 0 and has_run_out(settings.directory, unix_time(settings.clock))
    shared = exchange.share((own, free_bytes, was_killed), tuple[RankMemory, int, bool])
    needs, free, killed = zip(*shared, strict=True)

    # Any other node may be the one whose copy this node keeps.
    peer_bytes = max(
        (sum(needs[other].copy_bytes for other in ranks) for ranks in peer_nodes), default=0
    )
    node_needs = [needs[other] for other in node_ranks]
    node_free_bytes = min(free[other] for other in node_ranks)
    memory = plan_memory(node_needs, node_free_bytes, peer_bytes)
    launch = tell(Ask())
    # If the job has run out of memory before, put the slots on disk. The free memory at a start
    # says nothing about the job's peak.
    if any(killed) or (launch is not None and launch.lacks_memory):
        memory = on_disk(memory)

    # The coordinator assumes that all ranks have as many slots, so all get a third one or none
    # does.
    if settings.config.snapshot_every != "off":
        larger = with_third_slot(memory)
        if all(exchange.share(larger is not None, bool)):
            memory = larger or memory
    return SlotPlan(replicas, memory, own.slot_bytes)
