"""The memory plan: its predictions, and what it gives up when memory is short."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest
import torch
from msgspec.structs import replace
from torch import nn
from torch.optim import SGD, AdamW, Optimizer

from tests.rigs.step_rank import stack_of
from unbroken.snapshot.capture.copying import Replicas
from unbroken.state.flatten import Item
from unbroken.training.snapshots.memory_plan import (
    RankMemory,
    future_moments,
    plan_memory,
    rank_memory,
    tensor_item,
    with_third_slot,
)

GIB = 1 << 30


@pytest.mark.parametrize(
    "make", [AdamW, partial(AdamW, amsgrad=True), SGD, partial(SGD, momentum=0.9)]
)
def test_the_slots_planned_before_the_first_step_fit_afterwards(
    make: Callable[..., Optimizer],
) -> None:
    model = nn.Sequential(nn.Linear(30, 20_000), nn.Linear(20_000, 40), nn.Linear(40, 9000))
    optimizer = make(model.parameters())
    stack, replicas = stack_of(model, optimizer), Replicas((0, 1, 2), (0, 1, 2))

    def sizes() -> list[int]:
        items, future = stack.collect({}, {}, {}), future_moments([optimizer])
        return [
            rank_memory(items, future, rank=rank, replicas=replicas, gradient_bytes=0).slot_bytes
            for rank in range(3)
        ]

    planned = sizes()
    model(torch.ones(1, 30)).sum().backward()
    optimizer.step()
    assert sizes() == pytest.approx(planned, abs=16 << 10)


@pytest.mark.parametrize(
    ("remote", "copied"),
    [(None, 0), (Replicas((8,), (8,)), 0), (Replicas((8,), ()), 3), (Replicas((), ()), 5)],
)
def test_a_peer_copies_only_what_no_other_node_holds(remote: Replicas | None, copied: int) -> None:
    def item(pointer: str, kind: str, **shard: tuple[int]) -> Item:
        found = tensor_item(pointer, torch.empty(GIB // 4, device="meta"), kind)
        return Item(replace(found.piece, **shard), found.data)

    shard = {"offsets": (0,), "global_shape": (GIB,)}
    items = [
        item("/whole", "parameter"),
        item("/shard", "parameter", **shard),
        item("/base", "frozen", **shard),
    ]
    assert (
        rank_memory(
            items, [], rank=0, replicas=Replicas((0,), (0,)), gradient_bytes=0, remote=remote
        ).copy_bytes
        == copied * GIB
    )


@pytest.mark.parametrize(("available", "host", "keeps_copies"), [(60, 40, True), (40, 20, False)])
def test_peer_copies_are_given_up_before_a_slot_moves_to_disk(
    available: int, host: int, keeps_copies: bool
) -> None:
    plan = plan_memory([RankMemory(slot_bytes=10 * GIB)], available * GIB, peer_bytes=20 * GIB)
    assert (plan.host_bytes // GIB, plan.keeps_copies, plan.disk_bytes) == (host, keeps_copies, 0)


def test_a_frozen_base_on_the_meta_device_counts_once_for_eight_replicas() -> None:
    adapters = [nn.Parameter(torch.empty(GIB // 256, device="meta")) for _ in range(64)]
    items = [
        tensor_item(f"/base/{i}", torch.empty(GIB // 64, device="meta"), "frozen")
        for i in range(14 * 16)
    ]
    items += [
        tensor_item(f"/adapter/{i}", adapter, "parameter") for i, adapter in enumerate(adapters)
    ]
    future, replicas = future_moments([AdamW(adapters)]), Replicas(tuple(range(8)), tuple(range(8)))
    plan = plan_memory(
        [
            rank_memory(items, future, rank=rank, replicas=replicas, gradient_bytes=GIB)
            for rank in range(8)
        ],
        512 * GIB,
    )
    assert plan.host_bytes == pytest.approx((14 + 2 * 3) * GIB, rel=0.01)
    assert 52 << 20 < plan.device_bytes - GIB <= 64 * 10**6


@pytest.mark.parametrize(
    ("available", "in_memory", "on_disk"),
    [(100, 50, 0), (70, 40, 10), (60, 20, 30), (30, 0, 50), (0, 0, 50)],
)
def test_slots_move_to_disk_until_training_has_room(
    available: int, in_memory: int, on_disk: int
) -> None:
    rank = RankMemory(
        slot_bytes=10 * GIB, frozen_bytes=5 * GIB, buffer_bytes=GIB, growth_bytes=4 * GIB
    )
    plan = plan_memory([rank, rank], available * GIB)
    assert (plan.snapshot_bytes // GIB, plan.disk_bytes // GIB) == (in_memory, on_disk)


@pytest.mark.parametrize(
    ("frozen_bytes", "changing_bytes", "host_gb", "free_gb"),
    [(6.74e9 * 2, 40e6 * 12, 15, 19), (0, 8.03e9 * 14, 340, 425)],
    ids=["LoRA", "ZeRO 3"],
)
def test_the_manuals_two_jobs_on_8_gpus(frozen_bytes, changing_bytes, host_gb, free_gb):
    ranks = [RankMemory(slot_bytes=int(changing_bytes / 8), frozen_bytes=int(frozen_bytes / 8))] * 8
    plan = with_third_slot(plan_memory(ranks, int((free_gb + 0.5) * 1e9)))
    assert round(plan.host_bytes / 1e9) == host_gb
    assert with_third_slot(plan_memory(ranks, int((free_gb - 0.5) * 1e9))) is None
