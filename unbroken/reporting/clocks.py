"""Read the generation and step that each rank has reached, for `unbroken show` and the dashboard.

A *vector clock* is such a list of positions, here for one place in which the state is kept.
"""

from __future__ import annotations

from unbroken.core.journal.records import parse
from unbroken.core.ports import SystemClock, unix_time
from unbroken.core.protocol.vector_clock import ClockEntry
from unbroken.reporting.status import read_status
from unbroken.store.logs.lease import LeaseRecord, read_lease
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import name_of


def read_clocks(repository: Repository) -> dict[str, list[ClockEntry]]:
    """Return each rank's position: in the "journal", of its newest snapshot in "memory" and on a
    "peer", and in the newest "checkpoint".

    Only memory snapshots can differ between ranks. They are as of the last renewal of the lease,
    and absent if no agent is running.
    """
    lease = read_lease(name_of(repository.tier), repository.lineage)
    status = read_status(repository, lease, unix_time(SystemClock()))
    clocks: dict[str, list[ClockEntry]] = {
        "journal": [],
        "memory": [],
        "peer": [],
        "checkpoint": [],
    }
    if status.generation is not None:
        clocks["journal"].append(ClockEntry(0, status.ranks - 1, status.generation, status.step))
    if lease is not None and status.state != "dead":
        clocks |= {name: memory_clock(lease, name) for name in ("memory", "peer")}
    for commit in repository.visible(lossy=True)[-1:]:
        sizes = (
            one.world_size
            for one in repository.log.state.generations
            if one.number == commit.generation
        )
        clocks["checkpoint"] += [
            ClockEntry(0, size - 1, commit.generation, commit.step) for size in sizes
        ]
    return clocks


def memory_clock(lease: LeaseRecord, tier: str) -> list[ClockEntry]:
    """Return the positions of the snapshots in "memory" or on a "peer", as the coordinator last
    published them.
    """
    return (parse(lease.status.get("clocks"), dict[str, list[ClockEntry]]) or {}).get(tier, [])
