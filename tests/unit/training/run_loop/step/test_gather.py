"""Whole tensors out of shards, each on one rank: the same answers on every mesh, about as many
bytes as there are.
"""

from __future__ import annotations

import math
from unittest import mock

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.rigs.thread_exchange import all_ranks
from unbroken.core.tensors.boxes import Box, whole
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.run_loop.step import gather
from unbroken.training.run_loop.step.gather import ShardGatherer, ShardSpec

TYPES = (torch.float32, torch.bfloat16, torch.int64, torch.bool)


def rows(shape: tuple[int, ...], rank: int, world_size: int) -> Box:
    """As fully_shard cuts: later ranks may have less, or nothing."""
    size = math.ceil(shape[0] / world_size)
    start = min(rank * size, shape[0])
    return Box((start, *(0,) * (len(shape) - 1)), (min(size, shape[0] - start), *shape[1:]))


def columns(shape: tuple[int, ...], rank: int, world_size: int) -> Box:
    if len(shape) < 2:
        return whole(shape)
    turned = rows((shape[1], shape[0]), rank, world_size)
    return Box(
        (0, turned.offsets[0], *(0,) * (len(shape) - 2)), (shape[0], turned.shape[0], *shape[2:])
    )


def values(shapes: list[tuple[int, ...]]) -> list[torch.Tensor]:
    generator = torch.Generator().manual_seed(1)
    return [
        torch.randn(shape, generator=generator).mul(9).to(TYPES[i % len(TYPES)])
        for i, shape in enumerate(shapes)
    ]


def part(value: torch.Tensor, box: Box) -> torch.Tensor:
    return value[box.slices(whole(tuple(value.shape)))].contiguous()


@pytest.mark.long
@settings(max_examples=40)
@given(
    st.lists(
        st.lists(st.integers(1, 9), min_size=1, max_size=3).map(tuple), min_size=1, max_size=5
    ),
    st.sampled_from([1, 2, 3, 4]),
)
@pytest.mark.parametrize("cut", [rows, columns])
def test_every_tensor_is_seen_whole_by_its_owner(
    cut, shapes: list[tuple[int, ...]], world_size: int
) -> None:
    tensors = values(shapes)

    def ask(exchange: Exchange) -> list[str]:
        boxes = [cut(shape, exchange.rank, world_size) for shape in shapes]
        places = [
            ShardSpec(shape, value.dtype, box)
            for shape, value, box in zip(shapes, tensors, boxes, strict=True)
        ]
        made = ShardGatherer(exchange, places)
        parts = [part(value, box) for value, box in zip(tensors, boxes, strict=True)]
        return [made.ask(parts, lambda t: str(t.tolist()), str) for _ in range(2)][1]

    with mock.patch.object(gather, "ROUND_BYTES", 40):  # several rounds
        assert (
            all_ranks(world_size, ask) == [[str(value.tolist()) for value in tensors]] * world_size
        )


def test_ranks_own_about_as_many_bytes_and_a_round_is_bounded() -> None:
    sizes = [100, 7, 7, 7, 50, 50, 3, 90, 0, 1]
    with mock.patch.object(gather, "ROUND_BYTES", 100):
        rounds = gather._rounds(sizes, 3)
    owned = [sum(sizes[i] for owners in rounds for i in owners[rank]) for rank in range(3)]
    assert sorted(i for owners in rounds for owned in owners for i in owned) == list(
        range(len(sizes))
    )
    assert max(owned) <= 1.1 * sum(sizes) / 3
    assert all(sum(sizes[i] for i in owned) <= 100 for owners in rounds for owned in owners)
