"""The staged reduce-scatter, with threads as ranks: its bits, traffic and memory."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from queue import SimpleQueue
from types import SimpleNamespace

import pytest
import torch

from tests.scripts.sharded_oracle import tree_sum
from unbroken.core.order.deal import shadow_deal
from unbroken.core.order.schedule import Schedule, ranks_per_host
from unbroken.training.run_loop.step.reduce_scatter import ShardSums


class Group:
    """A process group over queues. `traffic` counts the elements by (source, target)."""

    def __init__(self, rank, members, queues, traffic):
        self.rank, self.members, self.queues, self.traffic = rank, members, queues, traffic

    def alltoall_base(self, out, tensor, received, sent):
        for member, part in zip(self.members, tensor.split(sent), strict=True):
            self.queues[self.rank, member].put(part.clone())
            self.traffic[self.rank, member] += len(part) * (member != self.rank)
        for member, part in zip(self.members, out.split(received), strict=True):
            part.copy_(self.queues[member, self.rank].get(timeout=30).view_as(part))
        return SimpleNamespace(wait=lambda: None)

    def _allgather_base(self, out, part):
        sizes = [len(part)] * len(self.members)
        return self.alltoall_base(out, part.repeat(len(sizes)), sizes, sizes)


def check_step(schedule, shard_size):
    """Assert that each rank gets its shard of the tree sum within the planned memory.

    Returns the traffic.
    """
    torch.manual_seed(0)
    gradients = torch.randn(schedule.num_units, schedule.shards * shard_size)
    shifts, ranks = torch.randint(3, (schedule.num_units,)).numpy(), range(schedule.world_size)
    dropped = sorted(set(range(schedule.num_units)).difference(*schedule.blocks))
    gradients[dropped], shifts[dropped] = 0.0, 0
    expected = (
        tree_sum(
            [
                gradient * 2.0 ** (shift - max(shifts))
                for gradient, shift in zip(gradients, shifts, strict=True)
            ]
        )
        / 3
    )
    queues, traffic, held = {pair: SimpleQueue() for pair in product(ranks, ranks)}, Counter(), []

    def work(rank):
        groups = {
            stage: Group(rank, stage.members(rank), queues, traffic)
            for stage in schedule.shard_stages + schedule.replica_stages
        }
        sums, block, out = (
            ShardSums(schedule, rank, groups, shifts),
            schedule.blocks[rank],
            torch.empty(shard_size),
        )
        for number in range(schedule.num_rounds):
            held.append(
                sum(partial.sums[0].untyped_storage().nbytes() for partial in sums._held.values())
            )
            sums.add(
                number,
                gradients[block[number]] if number < len(block) else gradients[0] * torch.nan,
            )
        sums.finish(out, 3.0)
        return out

    with ThreadPoolExecutor(len(ranks)) as pool:
        assert torch.equal(
            torch.cat(list(pool.map(work, ranks))), expected.repeat(len(ranks) // schedule.shards)
        )
    assert max(held) == schedule.max_held() * shard_size * 4
    return traffic


@pytest.mark.matrix(quick=10)
@pytest.mark.parametrize("num_units", [1, 2, 7, 16, 45])
@pytest.mark.parametrize(
    ("replicas", "shards", "per_host"),
    [(1, 3, 3), (1, 7, 1), (1, 6, 3), (3, 4, 2), (6, 2, 4), (1, 20, 1)],
)
def test_I14_any_mesh_gives_the_bits_of_one_rank(num_units, replicas, shards, per_host):
    schedule = Schedule(num_units, replicas * shards, shards, per_host)
    check_step(schedule, 11)
    assert schedule.max_held() <= num_units.bit_length()


@pytest.mark.parametrize("interleave", [1, 2, 8])
def test_I14_so_does_a_deal_that_was_made_for_another_mesh(interleave):
    check_step(Schedule(24, 8, 4, 2, interleave), 11)


@pytest.mark.parametrize("num_units", [1, 7, 16])
def test_I14_so_does_a_deal_with_a_shadow_replica(num_units):
    check_step(
        Schedule(
            num_units,
            6,
            2,
            2,
            dealt=shadow_deal(1, num_units, 6, primaries=4, replica_size=2).units,
        ),
        11,
    )


@pytest.mark.parametrize("dealt", [[(0, 5, 7), (2, 6)], [(0, 2), (1, 3), (6,), (7,)]])
def test_units_that_no_rank_computes_count_as_zero(dealt):
    check_step(Schedule(8, len(dealt), 2, dealt=dealt), 11)


def test_a_host_sends_one_sum_instead_of_one_for_each_rank():
    staged, flat = (check_step(Schedule(8, 8, 8, per_host), 10) for per_host in (4, 1))
    assert [
        sum(n for (source, target), n in traffic.items() if source < 4 <= target)
        for traffic in (staged, flat)
    ] == [40, 160]


def test_replicas_exchange_the_bytes_of_one_ring_all_reduce_per_step():
    traffic = check_step(Schedule(64, 16, 2, 2), 80)
    assert sum(traffic[0, target] for target in range(2, 16)) == 2 * 80 * 7 // 8


def test_a_rank_of_a_large_job_has_few_peers():
    schedule = Schedule(1024, 1024, 8, 8)
    assert [stage.size for stage in schedule.shard_stages + schedule.replica_stages] == [8, 16, 8]


def test_hosts_of_any_size_and_order_give_aligned_groups():
    assert ranks_per_host([range(8), range(8, 16)], degree=2) == 4
    assert ranks_per_host([range(4), range(4, 6)]) == 2
    assert ranks_per_host([(0, 2), (1, 3)]) == ranks_per_host([(0, 1), (2, 3)], degree=4) == 1
