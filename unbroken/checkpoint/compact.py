"""Compact a lineage: reclaim unused space without changing any checkpoint.

Like pruning, this holds the lease and opens its own generation. It may be interrupted at any point;
the next call completes it.
"""

from __future__ import annotations

from msgspec import Struct

from unbroken.checkpoint.prune import begin, verified_newest, writing
from unbroken.checkpoint.reader import sizes
from unbroken.core.errors import Damaged, Refused
from unbroken.core.journal.records import Keep
from unbroken.core.ports import Clock, Nonces, failpoint
from unbroken.store.commits.compact import Compactor, Plan, survey
from unbroken.store.commits.lineages import require_log
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

ALL = Keep(newest=1 << 62)
"""A retention rule that keeps every checkpoint, so that only unused files are collected."""


class Compaction(Struct, frozen=True, kw_only=True):
    """The result of a compaction, or its forecast in a dry run.

    Attributes:
        steps: Checkpoints that moved to other files.
        num_packs: Packs removed.
        num_chunks: Chunks copied.
        num_whole: Delta chunks rewritten in full.
        written_bytes: Free space needed while the old files still exist.
        freed_bytes: Net space freed, estimated in a dry run.
    """

    lineage: str
    dry_run: bool
    steps: list[int]
    num_packs: int
    num_chunks: int
    num_whole: int
    written_bytes: int
    freed_bytes: int


def compact(
    tier: DiskTier, lineage: str, *, dry_run: bool, clock: Clock, nonces: Nonces
) -> Compaction:
    """Rewrite packs that are less than half in use, and shorten delta chains where that frees
    space.

    Changes nothing if there is nothing to gain. Reads the newest checkpoint, and reads and writes
    the copied data once. Raises Refused as `prune` does, and if the data to copy is damaged.
    """
    if dry_run:
        plan = survey(tier, Repository.open(tier, lineage, nonces).log)
        return _compaction(lineage, plan, plan.written_bytes, plan.freed_bytes, dry_run=True)
    with writing(tier, lineage, clock) as writer:
        repository = Repository.open(tier, lineage, nonces)
        require_log(repository.log)
        if not survey(tier, repository.log).packs:
            return _compaction(lineage, Plan(()), 0, 0, dry_run=False)
        before = sum(sizes(tier))
        generation = begin(repository, verified_newest(repository), writer, clock, nonces)
        failpoint("compact.opened")
        # Remove files left by an interrupted writer.
        repository.collect(ALL, writer=writer, clock=clock)
        plan = survey(tier, repository.log)
        try:
            compactor = Compactor(
                tier,
                repository.log,
                repository.holds,
                generation,
                writer=writer,
                clock=clock,
                nonces=nonces,
            )
            written = compactor.run(plan)
        except Damaged as error:
            raise Refused(
                f"a file that needs compacting is damaged and was left unchanged: {error}. See "
                "`unbroken verify`"
            ) from error
        repository.collect(ALL, writer=writer, clock=clock)
        freed = before - sum(sizes(tier))
    return _compaction(lineage, plan, written, freed, dry_run=False)


def _compaction(lineage: str, plan: Plan, written: int, freed: int, *, dry_run: bool) -> Compaction:
    return Compaction(
        lineage=lineage,
        dry_run=dry_run,
        steps=[one.commit.step for one in plan.concerned],
        num_packs=len(plan.packs),
        num_chunks=len(plan.copied),
        num_whole=len(plan.whole),
        written_bytes=written,
        freed_bytes=freed,
    )
