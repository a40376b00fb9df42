"""Plan who holds which partial sums of an unsharded gradient, and the hops in which they meet.

Gradients are summed along a fixed binary tree over the step's units (`core/order/tree.py`). A
*node* of that tree is the partial sum of the units below it, and a rank's *cover* is the fewest
nodes that stand for its units. A *hop* is an all-to-all within a group of ranks: each member sends
every other one a slice of its nodes, and merges the slices that it receives.

One hop among all ranks would send every rank's gradient over the network. With 2 hosts of 4 ranks,
the first hop is therefore inside each host. Each rank then has a quarter of its host's sum, and
only that crosses the network in the second hop. The hops decide where each addition of the tree
happens, and affect no bits (I14).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from itertools import chain

import numpy as np
from numpy.typing import NDArray

from unbroken.core.order.schedule import Stage, stages_of
from unbroken.core.order.tree import Node, cover, join, span
from unbroken.core.order.units import blocks
from unbroken.training.run_loop.step.partial import NO_SHIFT
from unbroken.training.run_loop.step.row_sum import Indices, RowSum


class Hop:
    """One stage of the exchange, as one rank sees it.

    All members send their first node in one turn, then their second, and so on.

    Attributes:
        sends: By turn and member: whether the member has a node to send.
        nodes: The nodes in the order in which they arrive.
    """

    def __init__(
        self, stage: Stage, rank: int, covers: Sequence[Sequence[Node]], num_units: int
    ) -> None:
        self.stage = stage
        # After the earlier hops, a member has the merged nodes of `stride` consecutive ranks.
        firsts = (member - member % stage.stride for member in stage.members(rank))
        sent = [join(chain(*covers[first : first + stage.stride]), num_units) for first in firsts]
        self.sends = _sends(sent)
        self.nodes = [sent[member][turn] for turn, member in np.argwhere(self.sends)]
        self.row_sum = RowSum(self.nodes, num_units)


class Shares:
    """The units of each rank, and the tree nodes that cover them.

    A rank with units 0 to 2 has two nodes in its `covers`: the sum of units 0 and 1, and unit 2.

    Args:
        interleave: How many consecutive ranks take their units round-robin (see `blocks`).
        dealt: The units of each rank, instead of the regular blocks.
        rank: The rank whose hops are wanted.
        per_host: How many consecutive ranks share a host. With 0, all ranks meet in one hop.
    """

    def __init__(
        self,
        num_units: int,
        world_size: int,
        interleave: int = 1,
        dealt: Sequence[Sequence[int]] = (),
        *,
        rank: int = 0,
        per_host: int = 0,
    ) -> None:
        self.num_units = num_units
        self.world_size = world_size
        self.blocks = dealt or blocks(num_units, world_size, interleave)
        self.covers = [_cover(block, num_units) for block in self.blocks]
        self.most_units = max(map(len, self.blocks))
        self.most_nodes = max(map(len, self.covers))
        self.stages = stages_of(world_size, per_host or world_size)
        self._rank = rank

    @cached_property
    def hops(self) -> list[Hop]:
        """This rank's hops, nearest first."""
        return [Hop(stage, self._rank, self.covers, self.num_units) for stage in self.stages]

    @cached_property
    def most_held(self) -> int:
        """The most partial sums that a rank holds while it computes a further unit."""
        # It holds its `i` finished nodes, and up to one sum for each level of the next one.
        return max(
            i + (len(span(node, self.num_units)) - 1).bit_length()
            for nodes in self.covers
            for i, node in enumerate(nodes)
        )

    def hop_shifts(self, table: Indices) -> list[Indices]:
        """Return the shift of each node of each hop, which is the largest shift of its units.

        A shift is a power of two that is kept apart from a sum (`partial.py`). `table[i, rank]` is
        that of node i of the rank's cover.
        """
        sends, first_units = self._first_units
        by_unit = np.full(self.num_units, NO_SHIFT)
        by_unit[first_units] = table[sends]
        spans = ([span(node, self.num_units) for node in hop.nodes] for hop in self.hops)
        return [
            np.array([by_unit[units.start : units.stop].max() for units in found], np.int64)
            for found in spans
        ]

    @cached_property
    def _first_units(self) -> tuple[NDArray[np.bool_], Indices]:
        """The entries of a `hop_shifts` table that have a node, and each such node's first unit."""
        sends = _sends(self.covers)
        return sends, np.array(
            [
                span(self.covers[rank][turn], self.num_units).start
                for turn, rank in np.argwhere(sends)
            ]
        )


def _sends(nodes: Sequence[Sequence[Node]]) -> NDArray[np.bool_]:
    return np.arange(max(map(len, nodes)))[:, None] < [len(own) for own in nodes]


def _cover(units: Sequence[int], num_units: int) -> list[Node]:
    return (
        cover(units, num_units)
        if units and isinstance(units, range)
        else join((Node(0, unit) for unit in units), num_units)
    )
