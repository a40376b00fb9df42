"""Find the blocks of this rank in the result of Megatron's `sharded_state_dict()`."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec
import torch

from unbroken.core.errors import Refused
from unbroken.core.tensors.boxes import Box
from unbroken.state import tensors

COPY = "@"
"""Follows the key of a tensor that several pipeline stages or tensor-parallel ranks train, in all
but its main copy.
"""


class Grid(msgspec.Struct, frozen=True):
    """The shapes of a whole tensor and of each of its blocks."""

    shape: tuple[int, ...]
    block: tuple[int, ...]

    @property
    def counts(self) -> tuple[int, ...]:
        """The number of blocks along each axis."""
        return tuple(whole // part for whole, part in zip(self.shape, self.block, strict=True))

    def name(self, key: str, position: Iterable[int]) -> str:
        """Return a block's name. It leaves out the axes that are not divided."""
        numbers = [
            str(number) for number, count in zip(position, self.counts, strict=True) if count > 1
        ]
        return f"{key}[{','.join(numbers)}]" if numbers else key


class Block(NamedTuple):
    """The elements `span` of the flattened parameter or buffer `owner`."""

    name: str
    key: str
    grid: Grid
    owner: torch.Tensor
    span: range

    def view(self, part: range) -> torch.Tensor:
        """Return some of the owner's elements."""
        return self.owner.detach().view(-1)[part.start : part.stop]

    def within(self, held: range) -> range:
        """Return the part of `span` that lies in a range of the owner."""
        start = min(max(held.start, self.span.start), self.span.stop)
        return range(start, max(start, min(held.stop, self.span.stop)))

    def box(self, part: range) -> Box:
        """Return the position of a result of `within` in this block."""
        return Box((part.start - self.span.start,), (len(part),))


def shards_in(described: Any) -> Iterator[Any]:
    """Yield the ShardedTensors and ShardedObjects of a sharded state dict.

    Factories, as for SwiGLU, are built.
    """
    if hasattr(described, "build_fn"):
        yield from shards_in(described.build())
    elif hasattr(described, "global_offset"):
        yield described
    elif isinstance(described, Mapping | list | tuple):
        children = described.values() if isinstance(described, Mapping) else described
        for child in children:
            yield from shards_in(child)


def is_tensor_shard(shard: Any) -> bool:
    """Return True for a ShardedTensor, and False for a ShardedObject."""
    return hasattr(shard, "local_shape")


def find_blocks(
    shards: Iterable[Any], parameters: Mapping[str, torch.Tensor], buffers: Iterable[torch.Tensor]
) -> list[Block]:
    """Return the blocks of these ShardedTensors, sorted by name.

    Raises Refused unless they are views that cover all parameters.
    """
    for name, parameter in parameters.items():
        if not tensors.is_plain(parameter):
            raise Refused(f"parameters of type {type(parameter).__name__}, such as {name}")
    owners = sorted(
        (one for one in (*parameters.values(), *buffers) if one.numel()), key=torch.Tensor.data_ptr
    )
    addresses = [owner.data_ptr() for owner in owners]

    found: dict[str, Block] = {}
    for shard in shards:
        block = _block_of(shard, owners[bisect_right(addresses, shard.data.data_ptr()) - 1])
        if found.setdefault(block.name, block).owner is not block.owner:
            raise Refused(f"two tensors that are both described as {block.name}")

    covered: Counter[int] = Counter()
    for block in found.values():
        covered[id(block.owner)] += len(block.span)
    for name, parameter in parameters.items():
        if covered[id(parameter)] < parameter.numel():
            raise Refused(f"a parameter that sharded_state_dict() leaves out, {name}")
    return [found[name] for name in sorted(found)]


def _block_of(shard: Any, owner: torch.Tensor) -> Block:
    data = shard.data
    start = (data.data_ptr() - owner.data_ptr()) // owner.element_size()
    span = range(start, start + data.numel())
    is_inside = span.start >= 0 and span.stop <= owner.numel()
    if not (
        is_inside and data.dtype == owner.dtype and data.is_contiguous() and owner.is_contiguous()
    ):
        raise Refused(f"a tensor that sharded_state_dict() copies, {shard.key}")

    grid = Grid(tuple(shard.global_shape), (1,) * shard.prepend_axis_num + tuple(shard.local_shape))
    axes = list(zip(shard.global_offset, grid.shape, grid.block, strict=True))
    if any(offset % part or whole % part for offset, whole, part in axes):
        raise Refused(f"shards of unequal size, as of {shard.key}")
    key = shard.key + _copy_of(shard.replica_id)
    return Block(
        grid.name(key, (offset // part for offset, _, part in axes)), key, grid, owner, span
    )


def _copy_of(replica_id: Any) -> str:
    """Give each copy within one model its own key.

    Each is updated separately, so kernels that round differently can make them drift.
    """
    # The last entry is the data-parallel rank.
    in_model = tuple(replica_id)[:-1] if isinstance(replica_id, tuple | list) else ()
    return COPY + ".".join(map(str, in_model)) if any(in_model) else ""
