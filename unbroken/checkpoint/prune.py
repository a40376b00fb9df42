"""Apply retention rules on request, and remove the leftovers of interrupted saves.

Pruning takes the writer's lease, verifies the newest checkpoint and opens a generation on it. It
then runs the same crash-safe garbage collection that follows every save
(`store/commits/collect.py`). If there is nothing to remove, nothing is written.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from msgspec import Struct

from unbroken.checkpoint import reader
from unbroken.core.errors import Damaged, Fenced, NoCheckpoint, Refused
from unbroken.core.journal.records import CommitEntry, Generation, Keep, Writer
from unbroken.core.limits import LINGER_S
from unbroken.core.ports import Clock, Nonces, failpoint
from unbroken.store.commits.collect import Forecast, foresee
from unbroken.store.commits.lineages import require_log
from unbroken.store.commits.logged import rules_in_force
from unbroken.store.commits.retention import Verdict, describe_retention
from unbroken.store.logs.lease import WriterLease, holder, is_held_here, own_writer
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

WAIT_S = 2 * LINGER_S
"""How long to wait for the lease. The agent of a finished run holds it for another LINGER_S."""


class Judged(Struct, frozen=True, kw_only=True):
    """A checkpoint, and the reason why it is kept or removed."""

    step: int
    generation: int
    size_bytes: int
    reasons: list[str]


class Pruning(Struct, frozen=True, kw_only=True):
    """The result of pruning, or its forecast in a dry run.

    `freed_bytes` and `num_files` count deleted files; a shared file is deleted with its last
    checkpoint. `num_leftovers` of the files came from interrupted saves.
    """

    lineage: str
    rules: str
    dry_run: bool
    stays: list[Judged]
    goes: list[Judged]
    freed_bytes: int
    num_files: int
    num_leftovers: int


def prune(
    tier: DiskTier, lineage: str, keep: Keep | None, *, dry_run: bool, clock: Clock, nonces: Nonces
) -> Pruning:
    """Apply the rules `keep` to one lineage, or with None the rules of its newest start.

    Reads the newest checkpoint once. Raises Fenced while another process, or a Store or Run of this
    one, writes the lineage, and Refused if its newest checkpoint is damaged. After NoCheckpoint,
    Damaged or Transient, nothing has been deleted.
    """
    if dry_run:
        repository = Repository.open(tier, lineage, nonces)
        rules = rules_of(repository, keep)
        forecast = foresee(
            tier,
            repository.log,
            rules,
            created=repository.facts.created,
            is_written=holder(tier.root, lineage) is not None,
        )
        return _pruning(lineage, rules, forecast, tier.temporaries(), dry_run=True)
    with writing(tier, lineage, clock, nonces) as (repository, writer):
        rules = rules_of(repository, keep)
        forecast = foresee(
            tier, repository.log, rules, created=repository.facts.created, is_written=False
        )
        temporaries = tier.temporaries()
        if (
            not forecast.objects
            and not temporaries
            and all(verdict.stays for verdict in forecast.verdicts)
        ):
            return _pruning(lineage, rules, forecast, {}, dry_run=False)
        begin(repository, verified_newest(repository), writer, clock, nonces)
        failpoint("prune.opened")
        gone = set(repository.collect(rules, writer=writer, clock=clock))
    objects = {path: size for path, size in forecast.objects.items() if path in gone}
    temporaries = {path: size for path, size in temporaries.items() if path in gone}
    return _pruning(
        lineage,
        rules,
        forecast._replace(objects=objects, leftovers=forecast.leftovers & gone),
        temporaries,
        dry_run=False,
    )


def rules_of(repository: Repository, keep: Keep | None) -> Keep:
    """The rules given, or those of the newest start."""
    return keep or rules_in_force(
        repository.tier, repository.lineage, repository.log.state, repository.facts
    )


@contextmanager
def writing(
    tier: DiskTier, lineage: str, clock: Clock, nonces: Nonces
) -> Iterator[tuple[Repository, Writer]]:
    """Hold the lineage's lease, and open it. Raises NoCheckpoint if its log is lost.

    Raises Fenced if there is a writer, even a Store in this process, whose lease could be taken
    over.
    """
    # Check first, so that no lock file is created in a foreign folder.
    Repository.open(tier, lineage)
    with leased(tier, lineage, clock) as writer:
        repository = Repository.open(tier, lineage, nonces)
        require_log(repository.log)
        yield repository, writer


@contextmanager
def leased(tier: DiskTier, lineage: str, clock: Clock) -> Iterator[Writer]:
    """Hold the lease whether or not the lineage exists, waiting up to WAIT_S for it."""
    if is_held_here(tier.root, lineage):
        raise Fenced(f"{tier.root}: this process itself is writing this run: close its Store first")
    writer = own_writer(clock)
    until_s = clock.monotonic() + WAIT_S
    while True:
        try:
            lease = WriterLease.acquire(tier.root, writer, lineage)
            break
        except Fenced:
            if clock.monotonic() >= until_s:
                raise
        clock.sleep(0.1)
    try:
        yield writer
    finally:
        lease.release()


def verified_newest(repository: Repository) -> CommitEntry:
    """Verify and return the newest checkpoint.

    Raises Refused if it is damaged, since older ones may be all that is left. Also refuses a
    damaged log, because restoring its entries could recover more checkpoints.
    """
    if repository.log.damage:
        raise Refused(
            "the log is damaged, and nothing has been removed: restore it from a copy first: "
            f"{repository.log.damage[0]}"
        )
    seen = repository.visible()
    if not seen:
        raise NoCheckpoint("no checkpoint here, so it is not known which files can be removed")
    try:
        reader.read_through(repository, seen[-1])
    except Damaged as error:
        raise Refused(
            f"the newest checkpoint, of step {seen[-1].step}, is damaged, and nothing has been "
            f"removed: {error}. Resume the run or Store, which discards it, then try again"
        ) from error
    return seen[-1]


def begin(
    repository: Repository, base: CommitEntry, writer: Writer, clock: Clock, nonces: Nonces
) -> Generation:
    """Open a generation on the newest checkpoint: it fences every older writer, and the next start
    resumes from the same step.
    """
    sizes = {one.number: one.world_size for one in repository.log.state.generations}
    return repository.open_generation(
        base_step=base.step,
        base_root=base.state_root,
        source="disk",
        nonce=nonces.nonce(),
        world_size=sizes.get(base.generation, 1),
        writer=writer,
        clock=clock,
    )


def _pruning(
    lineage: str, rules: Keep, forecast: Forecast, temporaries: dict[str, int], *, dry_run: bool
) -> Pruning:
    return Pruning(
        lineage=lineage,
        rules=describe_retention(rules),
        dry_run=dry_run,
        stays=[_judged(verdict) for verdict in forecast.verdicts if verdict.stays],
        goes=[_judged(verdict) for verdict in forecast.verdicts if not verdict.stays],
        freed_bytes=sum(forecast.objects.values()) + sum(temporaries.values()),
        num_files=len(forecast.objects) + len(temporaries),
        num_leftovers=len(forecast.leftovers) + len(temporaries),
    )


def _judged(verdict: Verdict) -> Judged:
    commit = verdict.commit
    return Judged(
        step=commit.step,
        generation=commit.generation,
        size_bytes=commit.size_bytes,
        reasons=list(verdict.reasons),
    )
