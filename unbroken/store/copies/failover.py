"""Promote a run's copy to the primary site, and prepare the old primary for failing back.

For example, site A replicates to site B, and is then cut off. `unbroken failover B` calls
`promote`, and the job resumes at B. When A returns, it may have trained steps that B never got,
which `has_diverged` finds. `keep_as_branch` sets those steps aside, so that B can be replicated to
A.

A promotion is an ordinary generation entry in the log, like the entry of any restart. It therefore
fences older writers (I6): their next write fails. Only its `source` field differs.
"""

from __future__ import annotations

from msgspec.structs import replace

from unbroken.core.errors import Fenced, NoCheckpoint, Refused
from unbroken.core.journal.records import (
    CommitEntry,
    Entry,
    Generation,
    GenerationEntry,
    LogState,
    PruneEntry,
    Writer,
)
from unbroken.core.ports import Clock, Nonces
from unbroken.store import paths
from unbroken.store.commits.lineages import is_begun, lineage_names, require_unmarked
from unbroken.store.copies.copying import is_plausible, logged_generations, require_not_ahead
from unbroken.store.logs.journal import clone_journal, durable_head
from unbroken.store.logs.log import Log, branch_of, key_of, newest_generation, reach, visible
from unbroken.store.tiers.choose import name_of
from unbroken.store.tiers.traits import size_of

_PROMOTION_SOURCE = "failover"
"""The `source` of a promotion's generation entry. It is stored."""


def promote(log: Log, *, writer: Writer, clock: Clock, nonces: Nonces) -> CommitEntry:
    """Fence all earlier writers of a copy, and return the checkpoint from which a job will resume.

    Raises NoCheckpoint, without fencing, if the copy has no checkpoint.
    """

    def promotion_entry(state: LogState) -> GenerationEntry:
        if not visible(state):
            raise NoCheckpoint("The copy has no complete checkpoint yet, so it cannot be promoted.")
        base, last = visible(state)[-1], state.generations[-1]
        generation = replace(
            last,
            number=last.number + 1,
            parent=last.number,
            base_step=base.step,
            nonce=nonces.nonce(),
        )
        head = durable_head(log.tier, log.lineage, last.number, last.nonce)
        return GenerationEntry(
            generation=generation,
            base_root=base.state_root,
            source=_PROMOTION_SOURCE,
            parent_head=head,
        )

    log.propose(promotion_entry, writer=writer, clock=clock)
    return visible(log.state)[-1]


def require_not_promoted(copy: Log, origin: Log) -> None:
    """Raise Fenced if `copy` has a promotion that `origin` lacks."""
    if promotion := _unseen_promotion(copy, origin):
        raise Fenced(
            f"{name_of(copy.tier)} was promoted at step {promotion.base_step} and no longer "
            f"accepts checkpoints from {name_of(origin.tier)}. To fail back, replicate in the "
            "other direction."
        )


def is_promoted(copy: Log) -> bool:
    """Return True if the copy has been promoted, and no job has resumed from it since."""
    newest = newest_generation(copy.state)
    logged = logged_generations(copy)
    return newest in logged and logged[newest].entry.source == _PROMOTION_SOURCE


def has_diverged(source: Log, destination: Log) -> bool:
    """Return True if replication would discard training that was done at the destination.

    Raises Fenced if the destination is the newer site.
    """
    is_failback = _unseen_promotion(source, destination) is not None
    if not is_failback:
        require_not_promoted(destination, source)
    # Each site has started the job without the other's knowledge.
    if _generations_only_in(destination, source) and _generations_only_in(source, destination):
        return True
    require_not_ahead(source.state, destination.state, name_of(destination.tier))
    limits = reach(source.state)
    hidden = {
        commit.generation
        for commit in visible(destination.state)
        if commit.step > limits.get(commit.generation, -1)
    }
    # A rollback at the source also hides checkpoints, but then the source has journalled their
    # steps. A longer journal at the destination shows steps that the source has never seen.
    journals = [paths.journal(source.lineage, number) for number in hidden]
    return any(
        is_failback or (size_of(destination.tier, path) or 0) > (size_of(source.tier, path) or 0)
        for path in journals
    )


def keep_as_branch(source: Log, old: Log, name: str, *, writer: Writer, clock: Clock) -> None:
    """Move the diverged history of `old` to a branch `name`, so that `old` can follow `source`.

    Reopen `old` afterwards. No checkpoint data is copied, and nothing is deleted until the branch
    is complete. Repeating an interrupted call completes it.

    Raises:
        Refused: The name is taken, the log is damaged or being written, or another branch depends
            on the diverged generations.
    """
    tier = old.tier
    head = old.head
    diverged = _generations_only_in(old, source)
    logged = logged_generations(old)
    if old.damage or len(logged) < len(old.state.generations):
        raise Refused(
            f"The log of {name_of(tier)} is damaged. Replicate to an empty location instead."
        )
    for child in lineage_names(tier):
        base = branch_of(Log.open(tier, child).state)
        if (
            base is not None
            and base.parent == old.lineage
            and base.generation in {generation.number for generation in diverged}
        ):
            raise Refused(
                f"Branch {child!r} starts in the diverged history. Remove it, or replicate to an "
                "empty location."
            )
    _clone_lineage(old, Log.open(tier, name), [one.entry for one in logged.values()], writer, clock)
    old.refresh()
    if old.head != head:
        raise Refused(f"A job is still writing to {name_of(tier)}. Stop it and repeat the command.")
    # Both sites have used these generation numbers, so the entries of `old` must make room.
    if diverged:
        for generation in diverged:
            tier.delete(paths.journal(old.lineage, generation.number))
        for number in range(head, logged[diverged[0]].position - 1, -1):
            tier.delete(paths.log_entry(old.lineage, number))


def withdraw_deleted(log: Log, *, writer: Writer, clock: Clock) -> None:
    """Remove the commits whose files are gone from a log. Call after `keep_as_branch`.

    That function may delete the log entries which had pruned these commits, so they reappear.
    """
    if gone := tuple(
        key_of(commit) for commit in log.state.commits if not is_plausible(log.tier, commit)
    ):
        log.propose(lambda state: PruneEntry(commits=gone), writer=writer, clock=clock)


def _clone_lineage(
    old: Log, branch: Log, generations: list[GenerationEntry], writer: Writer, clock: Clock
) -> None:
    """Give `branch` the journals, generations and checkpoints of `old` that it lacks.

    Raises Refused if `branch` exists, and is not the result of an interrupted earlier call.
    """

    def append(entry: Entry) -> None:
        branch.propose(lambda state: entry, writer=writer, clock=clock)

    require_unmarked(old.tier, branch.lineage)
    is_unrelated = (
        _generations_only_in(old, branch)
        if is_begun(branch.state)
        else _generations_only_in(branch, old)
    )
    if (
        is_unrelated
        or branch.damage
        or branch.lineage == old.lineage
        or (branch.head >= 0 and branch.state.branch != old.state.branch)
    ):
        raise Refused(
            f"Branch {branch.lineage!r} already exists in {name_of(old.tier)}. Choose another name."
        )
    if branch.head < 0 and (base := branch_of(old.state)):
        append(base)
    for entry in generations:
        clone_journal(
            old.tier, old.lineage, branch.lineage, entry.generation.number, entry.generation.nonce
        )
        if entry.generation not in branch.state.generations:
            append(entry)
    limits = reach(branch.state)
    last_cloned_step = max((commit.step for commit in branch.state.commits), default=-1)
    for commit in visible(old.state, lossy=True):
        if last_cloned_step < commit.step <= limits.get(commit.generation, -1):
            append(commit)


def _generations_only_in(log: Log, other: Log) -> list[Generation]:
    """Return the generations of `log` that `other` lacks."""
    known = set(other.state.generations)
    return [generation for generation in log.state.generations if generation not in known]


def _unseen_promotion(log: Log, other: Log) -> Generation | None:
    """Return the first promotion in `log` that `other` lacks."""
    unknown = _generations_only_in(log, other) if other.state.generations else []
    logged = logged_generations(log) if unknown else {}
    return next(
        (
            generation
            for generation in unknown
            if generation in logged and logged[generation].entry.source == _PROMOTION_SOURCE
        ),
        None,
    )
