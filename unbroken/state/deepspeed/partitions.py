"""Find each parameter in the flat master tensors that DeepSpeed gives to the torch optimizer.

ZeRO 2, for example, concatenates a group's parameters and gives each rank an equal *partition*.
With parameters of 6 and 4 elements on two ranks, rank 1 has two *segments*: the last element of the
first parameter, and all of the second. Alignment may add padding.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from unbroken.core.tensors.boxes import Box
from unbroken.state import tensors, zero3


class Segment(NamedTuple):
    """The elements `box` of a flattened parameter, which begin at `start` in a partition.

    The box is empty if other ranks hold them all.
    """

    parameter: nn.Parameter
    box: Box
    start: int

    def of(self, flat: torch.Tensor) -> torch.Tensor:
        """Return a view of these elements in the master or in one of its moments."""
        return flat.detach().view(-1)[self.start : self.start + self.box.volume]


class Partition(NamedTuple):
    """One tensor that the torch optimizer updates, the index of its parameter group, and a segment
    for each parameter that it covers.
    """

    master: torch.Tensor
    group: int
    segments: list[Segment]

    def new_moment(self, dtype: torch.dtype) -> torch.Tensor:
        """Return a tensor like the master whose segments are about to be filled.

        The padding around them is zero.
        """
        if not self.master.is_cpu:
            return torch.zeros_like(self.master, dtype=dtype, requires_grad=False)
        moment = tensors.empty_host(tuple(self.master.shape), dtype)
        end = 0
        for start, size in sorted((segment.start, segment.box.volume) for segment in self.segments):
            if end < start:
                moment.view(-1)[end:start] = 0
            end = max(end, start + size)
        moment.view(-1)[end:] = 0
        return moment


class Partitioning(NamedTuple):
    """What the optimizer's view needs of an engine. `DeepSpeedView` describes the fields."""

    optimizer: Optimizer
    backup_optimizer: Optimizer | None
    stage: int
    partitions: list[Partition]
    templates: dict[int, torch.Tensor]


def _cut(
    members: Sequence[nn.Parameter], offsets: Sequence[int], begin: int, length: int
) -> list[Segment]:
    """Intersect the parameters at `offsets` of a flat group with its elements [begin, begin +
    length).
    """
    segments = []
    for parameter, offset in zip(members, offsets, strict=True):
        low, high = (
            min(max(end - offset, 0), parameter.numel()) for end in (begin, begin + length)
        )
        start = offset + low - begin if low < high else 0
        segments.append(Segment(parameter, Box((low,), (high - low,)), start))
    return segments


def _packed(members: Sequence[nn.Parameter]) -> list[int]:
    return list(accumulate((parameter.numel() for parameter in members), initial=0))[:-1]


def _stage_1_and_2(wrapper: Any) -> Iterator[Partition]:
    """A group is flattened, possibly in round-robin order and with gaps for alignment, and split
    evenly.
    """
    for group, master in enumerate(wrapper.single_partition_of_fp32_groups):
        placed, members = wrapper.round_robin_bit16_groups[group], wrapper.bit16_groups[group]
        offsets = (
            wrapper.round_robin_bit16_offsets[group]
            if hasattr(wrapper, "round_robin_bit16_offsets")
            else _packed(placed)
        )
        by_id = dict(zip(map(id, placed), offsets, strict=True))
        begin = dist.get_rank(wrapper.real_dp_process_group[group]) * master.numel()
        yield Partition(
            master,
            group,
            _cut(members, [by_id[id(parameter)] for parameter in members], begin, master.numel()),
        )


def _stage_1_bf16(wrapper: Any) -> Iterator[Partition]:
    """Stage 1 with float32 gradient accumulation."""
    for group, (master, members) in enumerate(
        zip(wrapper.fp32_groups_flat_partition, wrapper.bf16_groups, strict=True)
    ):
        begin = dist.get_rank(wrapper.real_dp_process_group[group]) * master.numel()
        yield Partition(master, group, _cut(members, _packed(members), begin, master.numel()))


def _stage_3(wrapper: Any) -> Iterator[Partition]:
    """Each parameter is split evenly, and a rank's padded shares are concatenated
    into sub-groups.
    """
    for number, (master, members) in enumerate(
        zip(wrapper.fp32_partitioned_groups_flat, wrapper.fp16_groups, strict=True)
    ):
        starts = accumulate((parameter.ds_tensor.ds_numel for parameter in members), initial=0)
        segments = [
            Segment(parameter, zero3.box_of(parameter), start)
            for parameter, start in zip(members, starts, strict=False)
        ]
        yield Partition(master, wrapper.sub_group_to_group_id[number], segments)


def _stage_0_fused(wrapper: Any) -> Iterator[Partition]:
    """Every rank has the whole flattened group."""
    for group, (master, members) in enumerate(
        zip(wrapper.fp32_groups_flat, wrapper.fp16_groups, strict=True)
    ):
        yield Partition(master, group, _cut(members, _packed(members), 0, master.numel()))


def _stage_0_unfused(wrapper: Any) -> Iterator[Partition]:
    """Every rank has one master for each parameter."""
    for group, (masters, members) in enumerate(
        zip(wrapper.fp32_groups, wrapper.fp16_groups, strict=True)
    ):
        for master, parameter in zip(masters, members, strict=True):
            yield Partition(master, group, _cut([parameter], [0], 0, master.numel()))


LAYOUTS: dict[str, Callable[[Any], Iterator[Partition]]] = {
    "DeepSpeedZeroOptimizer": _stage_1_and_2,
    "BF16_Optimizer": _stage_1_bf16,
    "DeepSpeedZeroOptimizer_Stage3": _stage_3,
    "FP16_Optimizer": _stage_0_fused,
    "FP16_UnfusedOptimizer": _stage_0_unfused,
}
"""The function that finds the partitions, by the exact class name of `engine.optimizer`.

Subclasses, such as ZenFlow's, do not match: they keep further state, updated in the background.
"""
