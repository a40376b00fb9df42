"""Create a branch: a new lineage in the same folder that shares a checkpoint with its parent.

For example, `branch(500, "low", set={"lr": 1e-5})` shares the files of step 500, its *base*, and
stores only the new learning rate. The order is:

1. Write the branch's log entry, which protects the base's files from deletion.
2. Read the parent's log again, to confirm that the base was not deleted before that.
3. Write the packs (changed values only), the manifests, the journal and the commit.

Only the commit makes the branch visible, so the name can be reused after an interruption.

A milestone that only the run's copy has is downloaded before step 1. Until that step, the parent
may delete those files as leftovers. So step 2 downloads again whatever is missing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from msgspec import UNSET, Struct

from unbroken.checkpoint import reader
from unbroken.checkpoint.committer import root_record
from unbroken.checkpoint.hyperparameters import Changed, change_settings, is_setting
from unbroken.core.errors import NoCheckpoint, Refused
from unbroken.core.journal.events import BRANCHED, Branched
from unbroken.core.journal.records import (
    BeginRecord,
    BranchEntry,
    Change,
    CommitEntry,
    Generation,
    Manifest,
    Writer,
)
from unbroken.core.ports import Clock, Nonces, Tier, failpoint
from unbroken.store import paths
from unbroken.store.commits.lineages import (
    is_begun,
    lineage_names,
    require_lineage,
    require_unmarked,
)
from unbroken.store.copies.archived import repository_with_step
from unbroken.store.copies.copying import CheckpointCopier
from unbroken.store.logs.journal import JournalWriter
from unbroken.store.logs.lease import WriterLease, own_writer
from unbroken.store.logs.log import Log, branch_of, is_exact, replay_of, visible
from unbroken.store.packs.index import reindexed
from unbroken.store.packs.manifests import check_cut
from unbroken.store.packs.stored_state import StoredState
from unbroken.store.repository import Part, Repository
from unbroken.store.tiers.disk import DiskTier

NOT_EXACT = (
    "step {step} is quantised, so a branch could not continue its history. To train from it, use a "
    "new run folder with UNBROKEN_START_FROM={directory}@{step} and UNBROKEN_ALLOW_LOSSY=1"
)


class Branch(Struct, frozen=True, kw_only=True):
    """A new branch: its base checkpoint and the values that were changed."""

    lineage: str
    parent: str
    step: int
    generation: int
    root: str
    changes: list[Change]


class LineageInfo(Struct, frozen=True, kw_only=True):
    """A lineage, its branch point ("" and 0 for `main`) and its newest step, if any.

    `replay` is the step a replay branch recomputes.
    """

    name: str
    parent: str
    base_step: int
    newest: int | None
    num_checkpoints: int
    changes: list[Change]
    replay: int | None = None


def list_lineages(tier: Tier) -> list[LineageInfo]:
    """Every lineage that a reader can open, `main` first."""
    found = []
    for name in dict.fromkeys((paths.MAIN, *lineage_names(tier))):
        state = Log.open(tier, name).state
        commits, branch = visible(state), branch_of(state)
        if name != paths.MAIN and not is_begun(state):
            continue
        found.append(
            LineageInfo(
                name=name,
                parent=branch.parent if branch is not None else "",
                base_step=branch.step if branch is not None else 0,
                newest=commits[-1].step if commits else None,
                num_checkpoints=len(commits),
                changes=list(branch.changes) if branch is not None else [],
                replay=replay_of(state),
            )
        )
    return found


def check_name(name: str) -> str:
    """Validate a branch name. It cannot consist of digits only, which mean a step in `DIR@STEP`."""
    if name == paths.MAIN or name.isdecimal():
        raise ValueError(
            f"lineage {name!r}: "
            f"{'every run has it already' if name == paths.MAIN else 'digits alone are a step'}"
        )
    return paths.check_lineage(name)


def make_branch(
    source: Repository,
    tier: Tier,
    step: int,
    name: str,
    settings: Mapping[str, Any],
    *,
    clock: Clock,
    nonces: Nonces,
    replay: int | None = None,
) -> Branch:
    """Implement `Archive.branch`, reading only the manifests and the changed settings.

    `replay` marks a branch that only recomputes that step. Also raises Fenced while another process
    creates the same branch, and NoCheckpoint if retention removes the base meanwhile.
    """
    check_name(name)
    if not isinstance(tier, DiskTier):
        raise Refused("a branch is made in a run's folder, not in an object store")
    writer, holder = own_writer(clock), repository_with_step(source, step)
    base = reader.commit_of(holder, step, lossy=True)
    if not is_exact(base):
        raise Refused(NOT_EXACT.format(step=step, directory=tier.root))
    fetch = partial(
        CheckpointCopier(holder.log, source.log, writer, clock, is_restore=True).copy_objects, base
    )
    if holder is not source:
        fetch()
    manifests = reader.checked_manifests(source, base)
    changed = (
        change_settings(_settings(StoredState(tier, base, manifests=manifests)), settings)
        if settings
        else Changed({}, ())
    )
    _require_shared(changed, manifests)
    _require_free(Log.open(tier, name), name)
    lease = WriterLease.acquire(tier.root, writer, name)
    try:
        log = Log.open(tier, name)
        _require_free(log, name)
        branch = BranchEntry(
            parent=source.lineage,
            step=base.step,
            generation=base.generation,
            state_root=base.state_root,
            manifests=base.manifests,
            changes=changed.told,
            replay=UNSET if replay is None else replay,
        )
        log.append(branch, writer=writer, clock=clock, check=lambda state: None)
        failpoint("branch.pinned")
        if holder is source:
            _require_base(source, base)
        else:
            fetch()
        commit = _begin(
            Repository(tier, source.facts, log),
            base,
            manifests,
            changed,
            writer=writer,
            clock=clock,
            nonces=nonces,
        )
    finally:
        lease.release()
    return Branch(
        lineage=name,
        parent=source.lineage,
        step=base.step,
        generation=base.generation,
        root=commit.state_root,
        changes=list(changed.told),
    )


def _require_shared(changed: Changed, manifests: Sequence[Manifest]) -> None:
    """Raise Refused if a change would reach only the first rank."""
    own = {
        stored.piece.pointer
        for manifest in manifests
        for stored in manifest.pieces
        if stored.rank is not None
    }
    if pointers := sorted(own & changed.pieces.keys()):
        raise Refused(
            f"{pointers[0]} is saved per rank, so a branch cannot change it: branch without it, "
            "and set it in the script's loop"
        )


def _require_free(log: Log, name: str) -> None:
    require_unmarked(log.tier, name)
    if is_begun(log.state) or log.damage:
        raise Refused(f"lineage {name!r} exists: choose another name, or resume it")


def _require_base(source: Repository, base: CommitEntry) -> None:
    """Check that the base is still in the parent's log, now that garbage collection can see the
    branch entry.
    """
    source.refresh()
    require_lineage(source.log)
    # Compare the whole entry: a recommitted step is in other files.
    if base not in source.visible():
        raise NoCheckpoint(
            f"the checkpoint of step {base.step} was removed while it was branched from: choose "
            "another step"
        )


def _settings(state: StoredState) -> reader.Pieces:
    wanted = [
        pointer
        for pointer, stored in state.pieces.items()
        if reader.logical(stored) and is_setting(pointer)
    ]
    return {stored.piece.pointer: (stored.piece, data) for stored, data in state.read(wanted)}


def _begin(
    repository: Repository,
    base: CommitEntry,
    manifests: Sequence[Manifest],
    changed: Changed,
    *,
    writer: Writer,
    clock: Clock,
    nonces: Nonces,
) -> CommitEntry:
    """Open the branch's first generation and commit the base checkpoint in it."""
    generation = repository.open_generation(
        base_step=base.step,
        base_root=base.state_root,
        source="branch",
        nonce=nonces.nonce(),
        world_size=manifests[0].world_size,
        writer=writer,
        clock=clock,
    )
    written = [
        repository.derive(manifest, _parts(manifest, changed), generation)
        for manifest in manifests[:-1]
    ]
    last = reindexed(manifests[-1], [manifest for manifest, _ in written])
    written.append(repository.derive(last, _parts(last, changed), generation))
    journal = _journal(
        repository, generation, base, [manifest for manifest, _ in written], changed, clock=clock
    )
    failpoint("branch.before_commit")
    return repository.commit(
        manifests=written,
        milestone=False,
        early=base.point.early,
        journal_head=journal.head,
        journal_lines=journal.num_lines,
        writer=writer,
        clock=clock,
    )


def _parts(manifest: Manifest, changed: Changed) -> list[Part]:
    own = {stored.piece.pointer for stored in manifest.pieces if stored.rank is None}
    return [
        Part(piece, memoryview(data))
        for pointer, (piece, data) in changed.pieces.items()
        if pointer in own
    ]


def _journal(
    repository: Repository,
    generation: Generation,
    base: CommitEntry,
    manifests: Sequence[Manifest],
    changed: Changed,
    *,
    clock: Clock,
) -> JournalWriter:
    """Write and sync the first records of the branch's journal."""
    branch = branch_of(repository.log.state)
    assert branch is not None
    journal = JournalWriter(
        repository.tier, repository.lineage, generation.number, generation.nonce
    )
    begin = BeginRecord(
        generation=generation.number,
        base_step=generation.base_step,
        source="branch",
        loaded_root=base.state_root,
        world_size=generation.world_size,
        time_s=clock.monotonic(),
    )
    facts: Branched = {
        "parent": branch.parent,
        "step": base.step,
        "generation": base.generation,
        "changes": [describe_change(c) for c in changed.told],
    }
    journal.add(begin)
    journal.add(BRANCHED.record(base.step, facts))
    rank_roots = sorted(
        pair
        for manifest in manifests
        for pair in zip(manifest.ranks, manifest.rank_roots, strict=True)
    )
    journal.add(
        root_record(
            base.step,
            check_cut(manifests),
            [root for _, root in rank_roots],
            early=base.point.early,
        )
    )
    journal.sync()
    return journal


def describe_change(change: Change) -> str:
    """One change as text."""
    return f"{change.pointer}: {change.before} -> {change.after}"
