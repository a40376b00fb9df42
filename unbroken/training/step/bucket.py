"""Gradient buckets: groups of tensors that are summed over the ranks in place.

A bucket has one flat buffer. It receives the rank's own gradients, is sent from, and finally holds the result, of which `.grad` is a view.
Incoming slices land in scratch space that all buckets share. Sums are elementwise, so the grouping affects no bits (I14).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import NamedTuple

import numpy as np
import torch

from unbroken.core.order.tree import Node, cover, join, merge, span
from unbroken.core.order.units import blocks
from unbroken.state.tensors import empty_host
from unbroken.training.step.exchange import Exchange
from unbroken.training.step.flat import FlatLayout, Sums, sum_type
from unbroken.training.step.partial import Partial, add
from unbroken.training.step.row_sum import Indices, RowSum

BUCKET_BYTES = 25 << 20
"""The size of a bucket, as in DDP. A larger tensor gets its own bucket, which is exchanged in chunks of this size."""


class Shares:
    """The units of each rank, and the tree nodes that cover them.

    A rank sends one partial sum per node. All ranks send their first node in one round, then their second, and so on. `dealt`
    replaces the regular blocks.
    """

    def __init__(self, num_units: int, world_size: int, interleave: int = 1, dealt: Sequence[Sequence[int]] = ()) -> None:
        self.num_units = num_units
        self.world_size = world_size
        self.blocks = dealt or blocks(num_units, world_size, interleave)
        self.covers = [_cover(block, num_units) for block in self.blocks]
        self.most_units = max(map(len, self.blocks))
        self.most_nodes = max(map(len, self.covers))
        self.num_nodes: int = sum(map(len, self.covers))
        self.sends = np.arange(self.most_nodes)[:, None] < [len(nodes) for nodes in self.covers]
        """By round and rank: whether the rank has a node to send."""

    @cached_property
    def row_sum(self) -> RowSum:
        """The sum over all nodes, in the order in which they arrive."""
        return RowSum([self.covers[rank][turn] for turn, rank in np.argwhere(self.sends)], self.num_units)

    @cached_property
    def most_held(self) -> int:
        """The most partial sums that a rank holds while it computes a further unit."""
        return max(i + (len(span(node, self.num_units)) - 1).bit_length() for nodes in self.covers for i, node in enumerate(nodes))


class Scaling(NamedTuple):
    """What the units' weights imply: the shift of each node in order of arrival, and the divisor of the summed gradients."""

    shifts: Indices
    divisor: float


class Scratch:
    """Named temporary buffers, reused by all chunks and steps. On CPU, fresh pages are several times slower to write."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._buffers: dict[str, torch.Tensor] = {}

    def get(self, name: str, size: int, dtype: torch.dtype) -> torch.Tensor:
        """Return a vector with arbitrary contents."""
        size_bytes = size * dtype.itemsize
        if name not in self._buffers or len(self._buffers[name]) < size_bytes:
            self._buffers.pop(name, None)
            self._buffers[name] = _empty(size_bytes, torch.uint8, self._device).zero_()
        return self._buffers[name][:size_bytes].view(dtype)


class Bucket:
    """Tensors of one dtype that are reduced together. Memory is allocated on first use.

    Args:
        indices: The positions of the bucket's tensors in `forms`.
        forms: Tensors with the shapes and dtypes of the results.
        shares: The units of all ranks.
        device: The device of the collectives.
        chunk_bytes: The most that is exchanged at once.
    """

    def __init__(
        self, indices: Sequence[int], forms: Sequence[torch.Tensor], shares: Shares, device: torch.device, chunk_bytes: int
    ) -> None:
        self.indices = tuple(indices)
        self.nodes: dict[Node, Partial] = {}
        self._forms = [forms[index] for index in indices]
        self._shares, self._device = shares, device
        self._dtype = self._forms[0].dtype
        self._sum_type = sum_type(self._dtype)
        self._wire_type = self._dtype if shares.most_units == 1 else self._sum_type  # a single gradient is exact in its own dtype
        self.holds_first_node = self._wire_type is self._dtype
        self._layout = FlatLayout([form.numel() for form in self._forms], shares.world_size, max(1, chunk_bytes // self._dtype.itemsize))
        self._filled: set[int] = set()

    @cached_property
    def flat(self) -> torch.Tensor:
        """The buffer."""
        flat = _empty(self._layout.size, self._dtype, self._device)
        for gap in self._layout.gaps():
            flat[gap].zero_()
        return flat

    @cached_property
    def views(self) -> list[torch.Tensor]:
        """Each tensor's part of the buffer."""
        return [self.flat[start:stop].view(form.shape) for (start, stop), form in zip(self._layout.spans, self._forms, strict=True)]

    @property
    def size_bytes(self) -> int:
        """The peak size of the buffer, the other partial sums and the gradients of the current unit."""
        own, wide, held = self._dtype.itemsize, self._sum_type.itemsize, self._shares.most_held
        if self._shares.world_size == 1:
            return self._layout.size * ((held + 1) * wide + (own if own < wide else 0))
        return self._layout.size * ((held + 1) * wide + (2 * own if own < wide else 0) if held else own)

    @property
    def scratch_bytes(self) -> int:
        """The scratch space that `exchange` needs."""
        shares, (_, chunk) = self._shares, self._layout.chunks[0]
        if shares.world_size == 1:
            return 0
        rows = shares.num_nodes * chunk // shares.world_size
        staged = chunk if shares.most_nodes > self.holds_first_node else 0
        return (rows + staged) * self._wire_type.itemsize + (self._wire_type is not self._sum_type) * rows * self._sum_type.itemsize

    def reset(self) -> None:
        """Discard the units of an attempt."""
        self.nodes = {}
        self._filled.clear()

    def put(self, position: int, value: torch.Tensor) -> None:
        """Copy one gradient of the rank's first unit into the buffer, ahead of `add`. Requires `holds_first_node`."""
        self.views[position].copy_(value)
        self._filled.add(position)

    def add(self, node: Node, values: Sums, shift: int) -> None:
        """Take ownership of the rank's next unit or partial sum, and add completed tree neighbours."""
        if self.holds_first_node and not self.nodes:
            for position, value in enumerate(values):
                if position not in self._filled:
                    _fill(self.views[position], value)
            values = list(self.views)
        else:
            values = [None if value is None else value.to(self._device, self._sum_type) for value in values]
        self.nodes = merge(self.nodes | {node: Partial(shift, values)}, add, self._shares.num_units)

    def take_nodes(self) -> list[Sums]:
        """Hand over the rank's partial sums for `exchange`."""
        nodes = [[None if value is None else value.contiguous() for value in sums] for _, sums in self.nodes.values()]
        self.reset()
        return nodes

    def exchange(self, over: Exchange, nodes: Sequence[Sums], scaling: Scaling, scratch: Scratch) -> None:
        """Replace the buffer's contents by the sum over all units. Does not wait for the device.

        For each chunk, a rank receives its slice of everybody's partial sums, completes the tree on it and gathers the other slices.

        Raises:
            ExchangeFailed: A collective failed.
        """
        for start, stop in self._layout.chunks:
            chunk = self.flat[start:stop]
            mine = chunk.view(over.world_size, -1)[over.rank]
            rows = self._scatter(over, nodes, start, stop, scratch)
            total = mine if self._dtype is self._sum_type else rows[0]
            self._shares.row_sum(rows, scaling.shifts, out=total)
            if scaling.divisor != 1.0:
                torch._foreach_div_([total], scaling.divisor)  # the kernel of world size 1; div_ rounds differently on CUDA
            if total is not mine:
                mine.copy_(total)
            over.gather(mine, chunk)

    def _scatter(self, over: Exchange, nodes: Sequence[Sums], start: int, stop: int, scratch: Scratch) -> torch.Tensor | list[torch.Tensor]:
        """Return this rank's slice of a chunk for every node, in the dtype of the sum."""
        shares, chunk, width = self._shares, self.flat[start:stop], (stop - start) // over.world_size
        rows = scratch.get("received", shares.num_nodes * width, self._wire_type).view(-1, width)
        stays = bool(nodes) and self._dtype is self._sum_type and shares.row_sum.is_pairwise  # then our own slice needs no copy
        for turn, target in enumerate(rows.split(shares.sends.sum(axis=1).tolist())):  # type: ignore[no-untyped-call]
            if turn >= len(nodes):
                source = chunk[:0]
            elif turn == 0 and self.holds_first_node:
                source = chunk
            else:
                source = scratch.get("staged", stop - start, self._wire_type)
                for position, in_tensor, in_chunk in self._layout.overlaps(start, stop):
                    value = nodes[turn][position]
                    _fill(source[in_chunk], None if value is None else value.view(-1)[in_tensor])
            sent, received = [source.nbytes // over.world_size] * over.world_size, (shares.sends[turn] * rows[0].nbytes).tolist()
            over.scatter(source.view(torch.uint8), sent, received, target.view(-1).view(torch.uint8), skip_own=stays and turn == 0)
        if stays:
            apart = list(rows.unbind())
            apart[shares.sends[0, : over.rank].sum()] = chunk.view(-1, width)[over.rank]
            return apart
        return rows if rows.dtype is self._sum_type else scratch.get("widened", rows.numel(), self._sum_type).view_as(rows).copy_(rows)


def split(indices: Iterable[int], forms: Sequence[torch.Tensor], limit_bytes: int) -> list[tuple[int, ...]]:
    """Group tensors by dtype and size, in the order in which backward usually completes the groups: last tensors first."""
    groups: list[list[int]] = []
    filling: dict[torch.dtype, tuple[list[int], int]] = {}
    for index in sorted(indices, reverse=True):
        form = forms[index]
        group, size = filling.get(form.dtype, ([], 0))
        if not group or size + form.nbytes > limit_bytes:
            group, size = [], 0
            groups.append(group)
        group.append(index)
        filling[form.dtype] = (group, size + form.nbytes)
    return sorted(map(tuple, groups), key=lambda group: -group[-1])


def peak_bytes(buckets: Sequence[Bucket]) -> int:
    """Return the memory that these buckets need together."""
    return sum(bucket.size_bytes for bucket in buckets) + max((bucket.scratch_bytes for bucket in buckets), default=0)


def gradient_buffer_bytes(parameters: Iterable[torch.Tensor], num_units: int, world_size: int) -> int:
    """Return the peak bytes of unsharded gradients on one rank, including `.grad` itself. Allocates nothing.

    Args:
        parameters: The model's parameters, on any device including meta. Frozen ones cost nothing.
        num_units: The micro-batches in a step.
        world_size: The number of ranks.
    """
    trained, shares = [p for p in parameters if p.requires_grad], Shares(num_units, world_size)
    groups = split(range(len(trained)), trained, BUCKET_BYTES)
    return peak_bytes([Bucket(group, trained, shares, torch.device("meta"), BUCKET_BYTES) for group in groups])


def _cover(units: Sequence[int], num_units: int) -> list[Node]:
    return cover(units, num_units) if units and isinstance(units, range) else join((Node(0, unit) for unit in units), num_units)


def _empty(size: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    return empty_host((size,), dtype) if device.type == "cpu" else torch.empty(size, dtype=dtype, device=device)


def _fill(target: torch.Tensor, value: torch.Tensor | None) -> None:
    if value is None:
        target.zero_()
    else:
        target.copy_(value)
