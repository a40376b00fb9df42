"""Make a folder smaller between jobs: the `Archive` methods `prune`, `compact` and `quantise`.

Compacting reclaims unused space without changing any checkpoint. Quantising rounds the old ones,
and leaves the newest ones and branch points exact. Both work under the lease, as `prune.py` does.
"""

from __future__ import annotations

from msgspec import Struct

from unbroken.checkpoint.prune import Judged, Pruning, begin, prune, verified_newest, writing
from unbroken.checkpoint.reader import sizes
from unbroken.core.errors import Damaged, Refused
from unbroken.core.journal.records import CommitEntry, Keep, Loss
from unbroken.core.limits import KEEP_NEWEST
from unbroken.core.options.values import as_choice, as_int
from unbroken.core.ports import Clock, Nonces, SystemClock, SystemNonces, Tier, failpoint
from unbroken.core.readable import progress
from unbroken.store.commits.compact import Compactor, Plan, survey
from unbroken.store.commits.lineages import OtherLineages
from unbroken.store.commits.quantise import Fate, Quantiser, Rules, choose
from unbroken.store.commits.retention import rules
from unbroken.store.repository import Repository, naming
from unbroken.store.tiers.choose import name_of
from unbroken.store.tiers.disk import DiskTier

ALL = Keep(newest=1 << 62)
"""A retention rule that keeps every checkpoint, so that only unused files are collected."""


class Maintenance:
    """Maintenance of one lineage.

    Refused while a run or Store is writing it, and in an object store.
    """

    def __init__(self, repository: Repository, tier: Tier) -> None:
        self._repository = repository
        self._tier = tier
        self._root = name_of(tier)

    def prune(
        self,
        *,
        keep: int | None = None,
        keep_every: int | str | None = None,
        keep_hours: int | None = None,
        keep_best: str | None = None,
        dry_run: bool = False,
    ) -> Pruning:
        """Remove the checkpoints that no rule keeps, and the leftovers of interrupted saves.

        With no rule, uses the rules that the run was last started with. The newest checkpoint is
        verified first.

        Args:
            keep: Number of recent checkpoints to keep. Defaults to 3 if another rule is given.
            keep_every: As for `Store`.
            keep_hours: As for `Store`.
            keep_best: As for `Store`.
            dry_run: Report without removing anything.

        Returns:
            The checkpoints kept and removed, with reasons, and the space freed.

        Raises:
            Refused: The lineage is being written, or its log or newest checkpoint is damaged.
            ValueError: A rule is invalid.
        """
        given = {
            "keep": keep,
            "keep_every": keep_every,
            "keep_hours": keep_hours,
            "keep_best": keep_best,
        }
        wanted = None if all(value is None for value in given.values()) else rules(given)
        with naming(self._root):
            return prune(
                self._folder(),
                self._repository.lineage,
                wanted,
                dry_run=dry_run,
                clock=SystemClock(),
                nonces=SystemNonces(),
            )

    def compact(self, *, dry_run: bool = False) -> Compaction:
        """Rewrite mostly unused files and shorten delta chains.

        No checkpoint is removed or changed.

        Args:
            dry_run: Report without writing anything.

        Returns:
            What was rewritten, and the space freed.

        Raises:
            Refused: The lineage is being written or is damaged.
        """
        with naming(self._root):
            return compact(
                self._folder(),
                self._repository.lineage,
                dry_run=dry_run,
                clock=SystemClock(),
                nonces=SystemNonces(),
            )

    def quantise(
        self,
        *,
        weights: str = "int7",
        moments: str = "int4",
        keep_exact: int = KEEP_NEWEST,
        milestones: bool = False,
        dry_run: bool = False,
    ) -> Quantisation:
        """Replace old checkpoints with smaller, inexact ones. This cannot be undone.

        Only weights and optimizer moments lose precision, and branch points stay exact. Loading the
        result requires `allow_lossy`.

        Args:
            weights: "fp8", "int8", "int7", "int4" or "int3".
            moments: The same choices. With "int4", second moments are stored as 3-bit deltas of
                their square roots.
            keep_exact: Number of recent checkpoints to keep exact.
            milestones: Also quantise milestones.
            dry_run: Report without writing anything.

        Returns:
            The quantised checkpoints with their measured errors, which are also stored in their
            commits.

        Raises:
            Refused: As for `prune`.
            ValueError: An argument is invalid.
        """
        wanted = Rules(
            weights=as_choice(weights),
            moments=as_choice(moments),
            keep_exact=as_int(keep_exact),
            milestones=milestones,
        )
        with naming(self._root):
            return quantise(
                self._folder(),
                self._repository.lineage,
                wanted,
                dry_run=dry_run,
                clock=SystemClock(),
                nonces=SystemNonces(),
            )

    def _folder(self) -> DiskTier:
        if not isinstance(self._tier, DiskTier):
            raise Refused(
                "only a folder can be pruned, compacted or quantised: an object store has no lock "
                "that excludes other writers"
            )
        return self._tier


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
    with writing(tier, lineage, clock, nonces) as (repository, writer):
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


class QuantisedStep(Struct, frozen=True, kw_only=True):
    """One checkpoint that was quantised; `loss` is None after a dry run, which measures nothing.

    `size_bytes` is that of its state.
    """

    step: int
    generation: int
    size_bytes: int
    loss: Loss | None


class Quantisation(Struct, frozen=True, kw_only=True):
    """The checkpoints quantised and left exact, with reasons.

    `freed_bytes` is 0 in a dry run, because sizes cannot be predicted.
    """

    lineage: str
    dry_run: bool
    weights: str
    moments: str
    quantised: list[QuantisedStep]
    stays: list[Judged]
    freed_bytes: int


def quantise(
    tier: DiskTier, lineage: str, rules: Rules, *, dry_run: bool, clock: Clock, nonces: Nonces
) -> Quantisation:
    """Replace old exact checkpoints with quantised ones. Changes nothing if none qualifies.

    Raises Refused as `prune` does, and at a damaged checkpoint. The earlier ones then stay
    quantised. Each checkpoint costs one read, about 30 s of CPU time per GB, and one write and read
    of the result. It needs memory for three times its largest tensor.
    """
    repository = Repository.open(tier, lineage, nonces)
    fates = choose(repository.log.state, rules, OtherLineages(tier, lineage).bases())
    if dry_run or not any(fate.goes for fate in fates):
        return _quantisation(lineage, rules, fates, None if dry_run else [], 0)
    with writing(tier, lineage, clock, nonces) as (repository, writer):
        before = sum(sizes(tier))
        generation = begin(repository, verified_newest(repository), writer, clock, nonces)
        failpoint("quantise.opened")
        # Remove files left by an interrupted writer.
        repository.collect(ALL, writer=writer, clock=clock)
        fates = choose(repository.log.state, rules, OtherLineages(tier, lineage).bases())
        quantiser = Quantiser(
            repository.log,
            repository.holds,
            generation,
            writer=writer,
            clock=clock,
            nonces=nonces,
        )
        made: list[CommitEntry] = []
        chosen = [fate.commit for fate in fates if fate.goes]
        for commit in progress.track("Quantising checkpoints", chosen, len(chosen)):
            try:
                made.append(quantiser.run(commit, rules))
            except Damaged as error:
                raise Refused(
                    f"the checkpoint of step {commit.step} is damaged, so it and later ones were "
                    f"not quantised: {error}. `unbroken repair` restores it from a copy"
                ) from error
        repository.collect(ALL, writer=writer, clock=clock)
        freed = before - sum(sizes(tier))
    return _quantisation(lineage, rules, fates, made, freed)


def _quantisation(
    lineage: str, rules: Rules, fates: tuple[Fate, ...], made: list[CommitEntry] | None, freed: int
) -> Quantisation:
    going = [fate.commit for fate in fates if fate.goes]
    return Quantisation(
        lineage=lineage,
        dry_run=made is None,
        weights=rules.weights,
        moments=rules.moments,
        quantised=[
            QuantisedStep(
                step=c.step,
                generation=c.generation,
                size_bytes=c.size_bytes,
                loss=c.loss if isinstance(c.loss, Loss) else None,
            )
            for c in (going if made is None else made)
        ],
        stays=[
            Judged(
                step=fate.commit.step,
                generation=fate.commit.generation,
                size_bytes=fate.commit.size_bytes,
                reasons=[fate.reason],
            )
            for fate in fates
            if not fate.goes
        ],
        freed_bytes=freed,
    )
