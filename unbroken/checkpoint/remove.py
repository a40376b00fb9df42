"""Remove a branch or orphaned files under the writer's lease.

`store/commits/removal.py` has the deletion order.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from msgspec import Struct

from unbroken.checkpoint.branch import check_name
from unbroken.checkpoint.prune import begin, leased
from unbroken.core.errors import NoCheckpoint, Refused
from unbroken.core.journal.records import LogState, PruneEntry, Writer
from unbroken.core.ports import Clock, Nonces, SystemClock, SystemNonces, Tier, failpoint
from unbroken.store import paths
from unbroken.store.commits.lineages import is_marked, lineage_names
from unbroken.store.commits.removal import (
    erase,
    mark,
    only_of,
    orphans,
    records_of,
    require_no_children,
)
from unbroken.store.logs.fence import check_collector
from unbroken.store.logs.log import Log, key_of, visible
from unbroken.store.repository import Repository, naming
from unbroken.store.tiers.choose import name_of, tier_at
from unbroken.store.tiers.disk import DiskTier


class Removed(Struct, frozen=True, kw_only=True):
    """The `steps` and unshared bytes removed, or their forecast in a dry run.

    `lineage` is "" for orphaned files.
    """

    lineage: str
    dry_run: bool
    steps: list[int]
    num_files: int
    freed_bytes: int


def remove_branch(url: str, name: str, *, dry_run: bool = False) -> Removed:
    """`remove_lineage` in the folder at `url`. Refused for an object store."""
    tier = _folder(url)
    with naming(tier.root):
        return remove_lineage(
            tier, name, dry_run=dry_run, clock=SystemClock(), nonces=SystemNonces()
        )


def remove_orphans(url: str, *, dry_run: bool = False) -> Removed:
    """Remove the files left behind when `runs/<lineage>` was deleted by hand.

    Restore any lost log first, or its checkpoints are deleted. Raises Fenced while `main` is being
    written, and Refused for a damaged log or an object store.
    """
    tier = _folder(url)
    count = _Count(tier)
    with naming(tier.root):
        Repository.open(tier)  # before the lease, whose file must not appear in a foreign folder
        if dry_run:
            count.add(orphans(tier))
        else:
            with leased(tier, paths.MAIN, SystemClock()):
                count.delete(orphans(tier))
    return Removed(
        lineage="", dry_run=dry_run, steps=[], num_files=count.num, freed_bytes=count.num_bytes
    )


def _folder(url: str) -> DiskTier:
    tier = tier_at(url)
    if not isinstance(tier, DiskTier):
        raise Refused(
            f"{name_of(tier)}: branches are made and removed in a run's folder, not in an object "
            "store"
        )
    return tier


def remove_lineage(
    tier: DiskTier, name: str, *, dry_run: bool, clock: Clock, nonces: Nonces
) -> Removed:
    """Remove a branch with its log, journals and unshared files, and free its name.

    Metric sinks are not touched. Calling again completes an interrupted removal.

    Raises:
        NoCheckpoint: The branch does not exist.
        Refused: It is `main` or has branches of its own.
        Fenced: It is being written.
        Damaged: Another lineage cannot be read, so nothing was deleted. May also be Transient.
    """
    if name == paths.MAIN:
        raise Refused("'main' is the run itself: to remove the run, remove its folder")
    check_name(name)
    Repository.open(tier)
    if name not in tier.folders(paths.RUNS) and not is_marked(tier, name):
        raise NoCheckpoint(f"no lineage {name!r} here; there are {', '.join(lineage_names(tier))}")
    if dry_run:
        return _foreseen(tier, name)
    with leased(tier, name, clock) as writer:
        steps = [commit.step for commit in visible(Log.open(tier, name).state, lossy=True)]
        if not is_marked(tier, name):
            require_no_children(tier, name)
            _withdraw(tier, name, writer, clock, nonces)
            failpoint("remove.withdrawn")
            # Check again for a branch that was created before the withdrawal.
            require_no_children(tier, name)
            # This raises if the files that other lineages need are unknown. Find that out before
            # the mark, while this lineage can still be opened.
            only_of(tier, name)
            mark(tier, name, writer)
        count = _Count(tier)
        erase(tier, name, count.delete, lambda: tier.remove_empty(f"{paths.RUNS}/{name}"))
        tier.delete(paths.writer(name))
    tier.remove_empty(f"{paths.RUNS}/{name}")
    tier.remove_empty(paths.removal_mark(name).rpartition("/")[0])
    return Removed(
        lineage=name, dry_run=False, steps=steps, num_files=count.num, freed_bytes=count.num_bytes
    )


class _Count:
    """Deletes objects and counts them."""

    def __init__(self, tier: DiskTier) -> None:
        self.num = self.num_bytes = 0
        self._tier = tier

    def add(self, paths_: Iterable[str]) -> None:
        """Count objects without deleting them."""
        for path in paths_:
            with suppress(FileNotFoundError):  # a collection has just removed it
                self.num_bytes += self._tier.size(path)
                self.num += 1

    def delete(self, paths_: Iterable[str]) -> None:
        for path in paths_:
            self.add([path])
            self._tier.delete(path)


def _foreseen(tier: DiskTier, name: str) -> Removed:
    if not is_marked(tier, name):
        require_no_children(tier, name)
    count = _Count(tier)
    count.add([*only_of(tier, name), *records_of(tier, name)])
    steps = [commit.step for commit in visible(Log.open(tier, name).state, lossy=True)]
    return Removed(
        lineage=name, dry_run=True, steps=steps, num_files=count.num, freed_bytes=count.num_bytes
    )


def _withdraw(tier: Tier, name: str, writer: Writer, clock: Clock, nonces: Nonces) -> None:
    """Withdraw all checkpoints of the lineage and fence its writers."""
    log = Log.open(tier, name)
    seen = visible(log.state, lossy=True)
    if not seen:
        return
    repository = Repository.open(tier, name, nonces)
    opened = begin(repository, seen[-1], writer, clock, nonces).number

    def make(state: LogState) -> PruneEntry:
        check_collector(state, opened)
        return PruneEntry(commits=tuple(sorted(map(key_of, state.commits))), objects=tuple(named))

    named = only_of(tier, name)
    repository.log.propose(make, writer=writer, clock=clock)
