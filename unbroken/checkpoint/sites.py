"""Implement `unbroken replicate`, `failover` and `repair`.

A *site* is a folder or bucket that holds a run or its copy. Replication keeps a second site up to
date, and a failover *promotes* it, so that training continues there. A site's lease is held while
its history changes.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext

from msgspec import Struct

from unbroken.checkpoint.branch import check_name
from unbroken.checkpoint.prune import leased
from unbroken.core.errors import NoCheckpoint
from unbroken.core.journal.records import MAIN_LINEAGE, Writer
from unbroken.core.log import logger
from unbroken.core.ports import SystemClock, SystemNonces, Tier
from unbroken.store import paths
from unbroken.store.copies.archived import describe_archived, only_archived
from unbroken.store.copies.copying import CheckpointCopier, read_run_facts, require_same_run
from unbroken.store.copies.failover import has_diverged, keep_as_branch, promote, withdraw_deleted
from unbroken.store.copies.ownership import revoke
from unbroken.store.copies.repair import RepairReport, repair
from unbroken.store.copies.replica import Replica
from unbroken.store.logs.lease import BucketLease, WriterLease, own_writer
from unbroken.store.logs.log import Log, newest_number
from unbroken.store.repository import Repository, naming
from unbroken.store.tiers.aws_profile import NamedProfile
from unbroken.store.tiers.choose import (
    TIMEOUT_S,
    is_object,
    name_of,
    named,
    scheme_of,
    shown,
    tier_at,
)
from unbroken.store.tiers.disk import DiskTier
from unbroken.store.tiers.probe import settled


class Promotion(Struct, frozen=True, kw_only=True):
    """The checkpoint that a promoted copy resumes from, its commit time (UTC), and the generation
    that fences the old site. `left_out` names the milestones that are archived elsewhere.
    """

    step: int
    state_root: str
    time: str
    generation: int
    left_out: str = ""


def site_at(url: str, profile: str | None = None, timeout_s: float = TIMEOUT_S) -> Tier:
    """Return the tier for a folder or URL.

    An AWS `profile` overrides the endpoint, region and keys of the environment.
    """
    if profile is None:
        return tier_at(url, timeout_s, timeout_s)
    if scheme_of(url) != "s3":
        raise ValueError(f"The AWS profile {profile!r} needs an s3:// URL, but got {shown(url)}.")
    from unbroken.store.tiers.object import ObjectTier
    from unbroken.store.tiers.retry import RetryTier

    settings = NamedProfile(profile)
    return RetryTier(
        ObjectTier(
            named(url), endpoint=settings.endpoint, credentials=settings, timeout_s=timeout_s
        ),
        total_s=timeout_s,
    )


def open_replica(
    source: Tier,
    destination: Tier,
    lineage: str = MAIN_LINEAGE,
    *,
    keep: int | None = None,
    keep_as: str | None = None,
    spool: str | None = None,
) -> Replica:
    """Check both sites and return a `Replica`.

    With `keep_as`, first move the destination's diverged history to that branch.

    Raises:
        NoCheckpoint: The source holds no run.
        Refused: The destination holds something else, or a job is training in it.
    """
    clock = SystemClock()
    if keep_as is not None:
        check_name(keep_as)
    with naming(name_of(source)):
        run = Repository.open(source, lineage)
    facts = read_run_facts(destination)
    require_same_run(facts, run.facts.run_id, name_of(destination))
    destination = _probed(destination)
    with _exclusive(destination, lineage) if facts else nullcontext(own_writer(clock)) as writer:
        log = Log.open(destination, lineage)
        if facts and keep_as is not None:
            if has_diverged(run.log, log):
                keep_as_branch(run.log, log, keep_as, writer=writer, clock=clock)
                logger.info(f"Kept the history of {name_of(destination)} as branch {keep_as!r}.")
                log = Log.open(destination, lineage)
            withdraw_deleted(log, writer=writer, clock=clock)
            CheckpointCopier(
                source=run.log, destination=log, writer=writer, clock=clock
            ).copy_generations()
    return Replica(run.log, log, writer=writer, clock=clock, keep=keep, spool=spool)


def fail_over(tier: Tier, lineage: str = MAIN_LINEAGE) -> Promotion:
    """Promote a copy without contacting the old site.

    Raises:
        NoCheckpoint: The copy has no checkpoint.
        Fenced: A job is training in the copy.
    """
    with naming(name_of(tier)):
        log = Repository.open(tier, lineage).log
        log.tier = _probed(tier)
        with _exclusive(tier, lineage) as writer:
            base = promote(log, writer=writer, clock=SystemClock(), nonces=SystemNonces())
            revoke(log.tier)
    return Promotion(
        step=base.step,
        state_root=base.state_root,
        time=base.time,
        generation=newest_number(log.state),
        left_out=describe_archived(only_archived(log)),
    )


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
    with ExitStack() as stack:
        if isinstance(tier, DiskTier) and not dry_run:
            stack.callback(WriterLease.acquire(tier.root, writer, lineage).release)
        return repair(tier, other, lineage, writer=writer, clock=clock, dry_run=dry_run)


def _probed(tier: Tier) -> Tier:
    """Warn if an object store lacks the conditional puts that fencing relies on."""
    if is_object(name_of(tier)):
        tier, warning = settled(tier)
        if warning:
            logger.warning(f"{name_of(tier)}: {warning}")
    return tier


@contextmanager
def _exclusive(tier: Tier, lineage: str) -> Iterator[Writer]:
    """Hold the lease of a folder or bucket. Raises Fenced if a job is training there."""
    clock = SystemClock()
    with ExitStack() as stack:
        writer = (
            stack.enter_context(leased(tier, lineage, clock))
            if isinstance(tier, DiskTier)
            else own_writer(clock)
        )
        if is_object(name_of(tier)):
            stack.callback(BucketLease.acquire(tier, writer, lineage).release)
        yield writer
