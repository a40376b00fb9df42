"""One rank's snapshots and slots, without a session."""

from unbroken.training.snapshots.slot_pool import SlotPool
from unbroken.training.snapshots.snapshotter import Snapshotter


def snapshotter(link, clock, rank, world_size, generation, **options):
    return Snapshotter(SlotPool(link, clock, rank, generation, **options), clock, world_size)
