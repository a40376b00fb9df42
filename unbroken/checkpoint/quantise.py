"""Quantise the old checkpoints of a lineage. The newest ones and branch points stay exact.

Like pruning, this holds the lease and opens its own generation. Each checkpoint is replaced
atomically, so the next call continues an interrupted one.

Each is quantised against its restored predecessor, so errors do not accumulate. Non-zero second
moments never become zero, because Adam divides by them. Nothing is shared with exact checkpoints,
which would pin their packs.
"""

from __future__ import annotations

from msgspec import Struct

from unbroken.checkpoint.compact import ALL
from unbroken.checkpoint.prune import Judged, begin, verified_newest, writing
from unbroken.checkpoint.reader import sizes
from unbroken.core.errors import Damaged, Refused
from unbroken.core.journal.records import CommitEntry, Loss
from unbroken.core.ports import Clock, Nonces, failpoint
from unbroken.core.readable import progress
from unbroken.store.commits.lineages import OtherLineages, require_log
from unbroken.store.commits.quantise import Fate, Quantiser, Rules, choose
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier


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
    with writing(tier, lineage, clock) as writer:
        repository = Repository.open(tier, lineage, nonces)
        require_log(repository.log)
        before = sum(sizes(tier))
        generation = begin(repository, verified_newest(repository), writer, clock, nonces)
        failpoint("quantise.opened")
        # Remove files left by an interrupted writer.
        repository.collect(ALL, writer=writer, clock=clock)
        fates = choose(repository.log.state, rules, OtherLineages(tier, lineage).bases())
        quantiser = Quantiser(
            tier,
            repository.log,
            repository.holds,
            generation,
            rules=rules,
            writer=writer,
            clock=clock,
            nonces=nonces,
        )
        made: list[CommitEntry] = []
        chosen = [fate.commit for fate in fates if fate.goes]
        for commit in progress.track("Quantising checkpoints", chosen, len(chosen)):
            try:
                made.append(quantiser.run(commit))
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
