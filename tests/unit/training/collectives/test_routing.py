"""Messages reach any rank through small groups."""

import pytest

from tests.rigs.thread_exchange import ThreadExchange, all_ranks
from unbroken.core.order.schedule import MAX_PEERS, stages_of
from unbroken.training.collectives.routing import route


@pytest.mark.parametrize("world_size", [1, 3, 18])
def test_each_message_arrives_and_no_group_is_large(world_size, monkeypatch):
    sizes, scatter = set(), ThreadExchange.scatter
    monkeypatch.setattr(
        ThreadExchange,
        "scatter",
        lambda self, *args: sizes.add(self.world_size) or scatter(self, *args),
    )

    def receivers(sender):
        return [receiver for receiver in range(world_size) if (sender + 2 * receiver) % 3 == 0]

    found = all_ranks(
        world_size, lambda e: route(e, {to: f"{e.rank} to {to}" for to in receivers(e.rank)}, str)
    )
    ranks = range(world_size)
    assert found == [
        {sender: f"{sender} to {rank}" for sender in ranks if rank in receivers(sender)}
        for rank in ranks
    ]
    assert max(sizes, default=0) <= MAX_PEERS


@pytest.mark.parametrize("world_size", [1024, 100_000, 131_072])
def test_a_rank_of_a_large_job_meets_a_few_dozen_others(world_size):
    assert sum(stage.size - 1 for stage in stages_of(world_size)) < 64
