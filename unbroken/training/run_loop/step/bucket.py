"""Gradient buckets: groups of tensors that are summed over the ranks in place.

A bucket has one flat buffer. It receives the rank's own gradients, is sent from, and finally holds
the result, of which `.grad` is a view. It is summed inside each host before it crosses the network
(see `shares`). Incoming slices land in scratch space that all buckets share. Sums are elementwise,
so the grouping affects no bits (I14).

A failed collective may still write to the buffer, so its sums are computed again instead of sent
again.

A *node* is a partial sum over some units, in the fixed tree of `core/order/tree.py`. Its *shift* is
a power of two that is kept apart from it (`partial.py`). A *hop* is one all-to-all within a group.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import NamedTuple

import torch

from unbroken.core.order.tree import Node, merge
from unbroken.state.tensors import empty_host
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.run_loop.step.flat import FlatLayout, Sums, sum_type
from unbroken.training.run_loop.step.partial import Partial, add
from unbroken.training.run_loop.step.row_sum import Indices
from unbroken.training.run_loop.step.shares import Hop, Shares

BUCKET_BYTES = 25 << 20
"""The size of a bucket, as in DDP.

A larger tensor gets its own bucket, which is exchanged in chunks of this size.
"""


class Scaling(NamedTuple):
    """What the units' weights imply: the shift of each node that arrives in each hop, and the
    divisor of the summed gradients.
    """

    shifts: list[Indices]
    divisor: float


class Scratch:
    """Named temporary buffers, reused by all chunks and steps.

    On CPU, fresh pages are several times slower to write.
    """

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
        self,
        indices: Sequence[int],
        forms: Sequence[torch.Tensor],
        shares: Shares,
        device: torch.device,
        chunk_bytes: int,
    ) -> None:
        self.indices = tuple(indices)
        self.nodes: dict[Node, Partial] = {}
        self._forms = [forms[index] for index in indices]
        self._shares = shares
        self._device = device
        self._dtype = self._forms[0].dtype
        self._sum_type = sum_type(self._dtype)
        # A rank with one unit sends a gradient and not a sum, so the narrower dtype loses nothing.
        self._wire_type = self._dtype if shares.most_units == 1 else self._sum_type
        # If so, the rank's first partial sum is accumulated in the buffer and sent from there.
        self.holds_first_node = self._wire_type is self._dtype
        self._layout = FlatLayout(
            [form.numel() for form in self._forms],
            shares.world_size,
            max(1, chunk_bytes // self._dtype.itemsize),
        )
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
        return [
            self.flat[start:stop].view(form.shape)
            for (start, stop), form in zip(self._layout.spans, self._forms, strict=True)
        ]

    @property
    def size_bytes(self) -> int:
        """The peak size of the buffer, the other partial sums and the gradients of the current
        unit.
        """
        # Bytes per element of a gradient and of a sum, which is float32 for half precision.
        own = self._dtype.itemsize
        wide = self._sum_type.itemsize
        held = self._shares.most_held
        if self._shares.world_size == 1:
            return self._layout.size * ((held + 1) * wide + (own if own < wide else 0))
        return self._layout.size * (
            (held + 1) * wide + (2 * own if own < wide else 0) if held else own
        )

    @property
    def scratch_bytes(self) -> int:
        """The scratch space that `exchange` needs."""
        shares, (_, chunk) = self._shares, self._layout.chunks[0]
        if shares.world_size == 1:
            return 0
        # The elements that arrive in each hop.
        first, *later = (
            len(hop.nodes) * chunk // (hop.stage.stride * hop.stage.size) for hop in shares.hops
        )
        staged = chunk if shares.most_nodes > self.holds_first_node else 0
        widened = first if self._wire_type is not self._sum_type else 0
        return (first + staged) * self._wire_type.itemsize + (
            widened + sum(later)
        ) * self._sum_type.itemsize

    def reset(self) -> None:
        """Discard the units of an attempt."""
        self.nodes = {}
        self._filled.clear()

    def put(self, position: int, value: torch.Tensor) -> None:
        """Copy one gradient of the rank's first unit into the buffer, ahead of `add`.

        Requires `holds_first_node`.
        """
        self.views[position].copy_(value)
        self._filled.add(position)

    def add(self, node: Node, values: Sums, shift: int) -> None:
        """Take ownership of the rank's next unit or partial sum, and add completed
        tree neighbours.
        """
        if self.holds_first_node and not self.nodes:
            for position, value in enumerate(values):
                if position not in self._filled:
                    _fill(self.views[position], value)
            values = list(self.views)
        else:
            values = [
                None if value is None else value.to(self._device, self._sum_type)
                for value in values
            ]
        self.nodes = merge(self.nodes | {node: Partial(shift, values)}, add, self._shares.num_units)

    def take_nodes(self) -> list[Sums]:
        """Hand over the rank's partial sums for `exchange`."""
        nodes = [
            [None if value is None else value.contiguous() for value in sums]
            for _, sums in self.nodes.values()
        ]
        self.reset()
        return nodes

    def exchange(
        self, groups: Sequence[Exchange], nodes: Sequence[Sums], scaling: Scaling, scratch: Scratch
    ) -> None:
        """Replace the buffer's contents by the sum over all units. Does not wait for the device.

        In each hop, a rank receives its slice of its group's partial sums and merges them. After
        the last one it holds a slice of the root, and gathers the other slices in the same groups.

        Args:
            groups: This rank's group in each hop.
            nodes: The result of `take_nodes`.

        Raises:
            ExchangeFailed: A collective failed.
        """
        hops = self._shares.hops
        for start, stop in self._layout.chunks:
            # `slices[n]` is the part of the chunk that this rank sums after n hops.
            slices = [self.flat[start:stop]]
            for over in groups:
                slices.append(slices[-1].view(over.world_size, -1)[over.rank])
            mine = slices[-1]

            own = self._own_rows(nodes, start, stop, scratch)
            rows = self._scatter(groups[0], hops[0], own, len(slices[1]), scratch)
            for number in range(1, len(hops)):
                summed = hops[number - 1].row_sum
                summed(rows, scaling.shifts[number - 1])
                merged = (rows[row] for row in summed.remaining)
                rows = self._scatter(
                    groups[number], hops[number], merged, len(slices[number + 1]), scratch
                )

            total = mine if self._dtype is self._sum_type else rows[0]
            hops[-1].row_sum(rows, scaling.shifts[-1], out=total)
            if scaling.divisor != 1.0:
                # The kernel of world size 1; div_ rounds differently on CUDA.
                torch._foreach_div_([total], scaling.divisor)
            if total is not mine:
                mine.copy_(total)
            for number in reversed(range(len(groups))):
                groups[number].gather(slices[number + 1], slices[number])

    def _own_rows(
        self, nodes: Sequence[Sums], start: int, stop: int, scratch: Scratch
    ) -> Iterator[torch.Tensor]:
        """Yield a chunk of each of this rank's partial sums.

        Those after the first share one buffer.
        """
        for turn, sums in enumerate(nodes):
            if turn == 0 and self.holds_first_node:
                yield self.flat[start:stop]
                continue
            staged = scratch.get("staged", stop - start, self._wire_type)
            for position, in_tensor, in_chunk in self._layout.overlaps(start, stop):
                value = sums[position]
                _fill(staged[in_chunk], None if value is None else value.view(-1)[in_tensor])
            yield staged

    def _scatter(
        self,
        over: Exchange,
        hop: Hop,
        sources: Iterator[torch.Tensor],
        width: int,
        scratch: Scratch,
    ) -> torch.Tensor | list[torch.Tensor]:
        """Send each member its slice of the `sources`.

        `sources` are this rank's nodes, `over` is the hop's group, and a slice has `width`
        elements. Returns this rank's slice of each node of the hop, in the dtype of the sum.
        """
        dtype = self._wire_type if hop is self._shares.hops[0] else self._sum_type
        rows = scratch.get(f"received {hop.stage.stride}", len(hop.nodes) * width, dtype).view(
            -1, width
        )
        # Rows that are added pair by pair need not lie in one tensor. This rank's own slice of the
        # first source can then stay where it is, unless its dtype must be widened.
        can_stay = self._dtype is self._sum_type and hop.row_sum.is_pairwise
        stayed = None
        if hop.nodes:
            for turn, target in enumerate(rows.split(hop.sends.sum(axis=1).tolist())):  # type: ignore[no-untyped-call]
                source = next(sources, rows.view(-1)[:0])
                stays = can_stay and turn == 0 and len(source) > 0
                sent = [source.nbytes // over.world_size] * over.world_size
                received = (hop.sends[turn] * rows[0].nbytes).tolist()
                over.scatter(
                    source.view(torch.uint8),
                    sent,
                    received,
                    target.view(-1).view(torch.uint8),
                    skip_own=stays,
                )
                if stays:
                    stayed = source.view(-1, width)[over.rank]
        if stayed is not None:
            apart = list(rows.unbind())
            apart[hop.sends[0, : over.rank].sum()] = stayed
            return apart
        return (
            rows
            if dtype is self._sum_type
            else scratch.get("widened", rows.numel(), self._sum_type).view_as(rows).copy_(rows)
        )


def split(
    indices: Iterable[int], forms: Sequence[torch.Tensor], limit_bytes: int
) -> list[tuple[int, ...]]:
    """Group tensors by dtype and size, in the order in which backward usually completes the groups:
    last tensors first.
    """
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
    return sum(bucket.size_bytes for bucket in buckets) + max(
        (bucket.scratch_bytes for bucket in buckets), default=0
    )


def gradient_buffer_bytes(
    parameters: Iterable[torch.Tensor], num_units: int, world_size: int
) -> int:
    """Return the peak bytes of unsharded gradients on one rank, including `.grad` itself.

    Allocates nothing.

    Args:
        parameters: The model's parameters, on any device including meta. Frozen ones cost nothing.
        num_units: The micro-batches in a step.
        world_size: The number of ranks.
    """
    trained, shares = [p for p in parameters if p.requires_grad], Shares(num_units, world_size)
    groups = split(range(len(trained)), trained, BUCKET_BYTES)
    return peak_bytes(
        [Bucket(group, trained, shares, torch.device("meta"), BUCKET_BYTES) for group in groups]
    )


def _empty(size: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    return (
        empty_host((size,), dtype)
        if device.type == "cpu"
        else torch.empty(size, dtype=dtype, device=device)
    )


def _fill(target: torch.Tensor, value: torch.Tensor | None) -> None:
    if value is None:
        target.zero_()
    else:
        target.copy_(value)
