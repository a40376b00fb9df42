"""The fixed binary tree over units, which makes a sum independent of the rank that computed each
unit (I14).

Node (level, index) covers units [index << level, (index + 1) << level), clipped at the number of
units U. Floating-point addition is not associative, so the tree fixes the order: only siblings are
added, with the lower index on the left. A node whose sibling lies entirely beyond U moves up
unchanged.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple, TypeVar

T = TypeVar("T")


class Node(NamedTuple):
    """A node of the tree; sorts by level, then by index."""

    level: int
    # This field hides the method `tuple.index`, which no caller needs.
    index: int  # type: ignore[assignment]


def root(num_units: int) -> Node:
    """Return the node that covers all units."""
    if num_units < 1:
        raise ValueError(f"a tree needs at least one unit, not {num_units}")
    return Node((num_units - 1).bit_length(), 0)


def parent(node: Node) -> Node:
    """The node one level up."""
    return Node(node.level + 1, node.index >> 1)


def sibling(node: Node) -> Node:
    """The other child of this node's parent; it may lie beyond the units."""
    return Node(node.level, node.index ^ 1)


def span(node: Node, num_units: int) -> range:
    """Units of `node`; empty when it lies wholly beyond `num_units`."""
    start = node.index << node.level
    return range(min(start, num_units), min((node.index + 1) << node.level, num_units))


def cover(block: range, num_units: int) -> list[Node]:
    """Return the fewest nodes that stand for exactly the units of `block`, in unit order.

    A contiguous block needs at most 2 log2(U) nodes, and a strided one a node per unit. A node
    clipped by `num_units` counts as whole.
    """
    if block.step < 1 or not 0 <= block.start <= max(block.start, block.stop) <= num_units:
        raise ValueError(f"a block is an ascending range within range({num_units}), not {block!r}")
    if block.step > 1:
        return join((Node(0, unit) for unit in block), num_units)
    top = root(num_units)
    nodes: list[Node] = []
    at = block.start
    while at < block.stop:
        node = Node(0, at)
        while (
            node != top and node.index % 2 == 0 and span(parent(node), num_units).stop <= block.stop
        ):
            node = parent(node)
        nodes.append(node)
        at = span(node, num_units).stop
    return nodes


def merge(nodes: Mapping[Node, T], add: Callable[[T, T], T], num_units: int) -> dict[Node, T]:
    """Add siblings wherever both are present, and return the maximal nodes that remain.

    `nodes` must cover disjoint units. If they cover all units, only the root remains.
    `add(left, right)` may reuse its operands' memory. The cost besides the additions is
    O(len(nodes) * log2 U).
    """
    top = root(num_units)
    merged: dict[Node, T] = {}
    for start, start_value in sorted(
        nodes.items(), key=lambda item: item[0].index << item[0].level
    ):
        node, value = Node(*start), start_value
        assert span(node, num_units), f"{node} lies beyond {num_units} units"
        while node != top:
            other = sibling(node)
            if other in merged:
                left, right = (
                    (merged.pop(other), value)
                    if other.index < node.index
                    else (value, merged.pop(other))
                )
                value = add(left, right)
            elif span(other, num_units):
                break
            node = parent(node)
        assert node not in merged, f"{node} was given twice"
        merged[node] = value
    return merged


def join(nodes: Iterable[Node], num_units: int) -> list[Node]:
    """Return the nodes that `merge` would leave, in unit order."""
    return list(merge(dict.fromkeys(nodes, 0), max, num_units))
