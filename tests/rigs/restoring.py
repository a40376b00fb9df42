"""Read one rank's state from a single source, as a restore does."""

from unbroken.training.recovery.rank_reader import RankReader
from unbroken.training.recovery.sources import InMemory


def from_disk(tier, plan, rank, shares=lambda _: {}):
    return RankReader(None, tier, rank, plan.stored_world_size, shares=shares).read(
        plan, InMemory()
    )


def from_memory(link, plan, rank, shares=lambda _: {}):
    return RankReader(link, None, rank, plan.stored_world_size, shares=shares).read(
        plan, InMemory(plan.slots)
    )
