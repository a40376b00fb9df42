"""Plan which partial sums the ranks of a sharded model exchange.

`Run` sums gradients along the fixed tree of `tree.py`. Here a *node* is a partial sum in that tree,
a machine is a *host*, and a *replica* is the ranks that together hold one copy of the model.

With U units and W ranks, a step has ceil(U / W) *rounds*, and a rank computes at most one unit in
each. The ranks of a replica compute consecutive units in a round, so their gradients merge into a
few nodes, of which each rank keeps only its shard.

Ranks exchange in stages, nearest first. In a stage, each member splits its sums among the members
and merges what it receives:

    2 replicas of 4 shards, 2 ranks per host
    each round:   (0 1) (2 3) (4 5) (6 7)    inside a host
                  (0 2) (1 3) (4 6) (5 7)    between the hosts of a replica, half the bytes
    last round:   (0 4) (1 5) (2 6) (3 7)    between replicas, followed by an all-gather

The schedule decides only where each addition of the tree happens, so it affects no bits (I14).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from unbroken.core.order.tree import Node, join
from unbroken.core.order.units import blocks

MAX_PEERS = 16
"""A stage with more ranks is split, unless their number has no divisor up to this one."""


class Stage(NamedTuple):
    """An all-to-all within groups of `size` ranks that are `stride` apart."""

    stride: int
    size: int

    def members(self, rank: int) -> range:
        """Return the group of `rank`."""
        first = rank - self.position(rank) * self.stride
        return range(first, first + self.size * self.stride, self.stride)

    def position(self, rank: int) -> int:
        """Return the number of `rank` within its group."""
        return rank // self.stride % self.size


class Schedule:
    """The rounds and stages of a step. All counts refer to data-parallel ranks.

    Args:
        num_units: Units per step.
        world_size: Replicas times shards.
        shards: Ranks per replica.
        per_host: Consecutive ranks that share a host.
        interleave: How many consecutive ranks take their units in turn (see `blocks`). Defaults to
            `shards`, which needs the least memory.
        dealt: The units of each rank, instead of the regular blocks. A unit that no rank has counts
            as zero.
    """

    def __init__(
        self,
        num_units: int,
        world_size: int,
        shards: int,
        per_host: int = 1,
        interleave: int | None = None,
        *,
        dealt: Sequence[Sequence[int]] = (),
    ) -> None:
        self.num_units = num_units
        self.world_size = world_size
        self.shards = shards
        self.blocks: Sequence[Sequence[int]] = dealt or blocks(
            num_units, world_size, interleave or shards
        )
        self.num_rounds = max(map(len, self.blocks))
        self.dropped = join(
            (Node(0, unit) for unit in set(range(num_units)).difference(*self.blocks)), num_units
        )
        self.shard_stages = stages_of(shards, per_host)
        self.replica_stages = stages_of(world_size // shards, per_host, stride=shards)
        self._covers: dict[tuple[range, range], list[Node]] = {}

    def senders(self, stage: Stage, rank: int, number: int) -> list[list[Node]]:
        """Return the nodes that each member of the group of `rank` sends in round `number`."""
        # Replicas exchange only in the last round, and then send the sums of all rounds.
        rounds = range(number if stage in self.shard_stages else 0, number + 1)
        return [self._cover(member, stage.stride, rounds) for member in stage.members(rank)]

    def max_held(self) -> int:
        """Return the most shard-sized sums that any rank keeps from one round to the next."""
        most = 0
        for first in range(0, self.world_size, self.shards):
            held: list[Node] = []
            for number in range(self.num_rounds - 1):
                held = join(
                    [*held, *self._cover(first, self.shards, range(number, number + 1))],
                    self.num_units,
                )
                most = max(most, len(held))
        return most

    def max_sent(self, stage: Stage) -> float:
        """Return the most that any rank puts into one exchange of `stage`, as a fraction of the
        unsharded gradient.
        """
        numbers = range(0 if stage in self.shard_stages else self.num_rounds - 1, self.num_rounds)
        firsts = range(0, self.world_size, stage.stride * stage.size)
        return (
            max(
                len(nodes)
                for number in numbers
                for first in firsts
                for nodes in self.senders(stage, first, number)
            )
            / stage.stride
        )

    def _cover(self, rank: int, width: int, rounds: range) -> list[Node]:
        """Return the merged nodes of the `width` aligned ranks around `rank`."""
        ranks = range(rank - rank % width, rank - rank % width + width)
        if (ranks, rounds) not in self._covers:
            leaves = (
                Node(0, unit)
                for other in ranks
                for unit in self.blocks[other][rounds.start : rounds.stop]
            )
            self._covers[ranks, rounds] = join(leaves, self.num_units)
        return self._covers[ranks, rounds]


def ranks_per_host(hosts: Sequence[Sequence[int]], degree: int = 1) -> int:
    """Return the largest n such that each aligned run of n data-parallel ranks is on one host.

    Args:
        hosts: The global ranks of each host.
        degree: Tensor-parallel ranks per data-parallel rank.
    """
    # Each run of consecutive ranks on a host must end at a multiple of the result.
    run = math.gcd(*(rank + 1 for ranks in hosts for rank in ranks if rank + 1 not in ranks))
    return run // degree if run % degree == 0 else 1


def stages_of(count: int, per_host: int = 1, *, stride: int = 1) -> list[Stage]:
    """Return the stages in which `count` ranks that are `stride` apart reach each other, those
    inside a host first.
    """
    stages = []
    while count > 1:
        size = math.gcd(count, per_host // stride) if per_host % stride == 0 else 1
        if size == 1:
            size = _group_size(count)
        stages.append(Stage(stride, size))
        stride, count = stride * size, count // size
    return stages


def _group_size(count: int) -> int:
    if count <= MAX_PEERS:
        return count
    if count % 2 == 0:  # a power of two of ranks covers whole nodes of the tree
        return math.gcd(count, MAX_PEERS)
    return max((size for size in range(3, MAX_PEERS, 2) if count % size == 0), default=count)
