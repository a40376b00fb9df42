"""Repair a run from a copy on request, holding the folder's lease to exclude writers."""

from __future__ import annotations

from unbroken.core.errors import NoCheckpoint
from unbroken.core.ports import SystemClock
from unbroken.store import paths
from unbroken.store.copies.copying import read_run_facts
from unbroken.store.copies.repair import RepairReport, repair
from unbroken.store.logs.lease import WriterLease, own_writer
from unbroken.store.repository import Repository, naming
from unbroken.store.tiers.choose import name_of, tier_at
from unbroken.store.tiers.disk import DiskTier


def repair_place(url: str, source: str, lineage: str, *, dry_run: bool) -> RepairReport:
    """Restore damaged or missing objects at `url` from `source`.

    Raises NoCheckpoint if either has no run, Refused if they are different runs, and Fenced while
    the folder is being written.
    """
    tier = tier_at(url)
    other = tier_at(source)
    clock = SystemClock()
    for place in (tier, other):
        with naming(name_of(place)):
            if read_run_facts(place) is None:
                raise NoCheckpoint("no run here: the folder is missing or empty")
    Repository.open(tier, paths.check_lineage(lineage))
    writer = own_writer(clock)
    lease = (
        WriterLease.acquire(tier.root, writer, lineage)
        if isinstance(tier, DiskTier) and not dry_run
        else None
    )
    try:
        return repair(tier, other, lineage, writer=writer, clock=clock, dry_run=dry_run)
    finally:
        if lease is not None:
            lease.release()
