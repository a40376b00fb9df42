"""List a folder's lineages, check that one is usable, and find the files that the others need.

Lineages share one folder's packs and manifests, so deletion must consult every log (I2). A branch's
*base* is the parent's checkpoint from which it starts.

A branch records its base before checking that the base exists. A collector withdraws a commit
before reading the other logs. Whichever acts second sees the first, so a branch's base is never
deleted.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from unbroken.core.errors import Damaged, NoCheckpoint, Refused, Transient, UnbrokenError
from unbroken.core.journal.records import CommitEntry, LogState, ManifestRef, RootRecord, RunFacts
from unbroken.core.ports import Tier
from unbroken.store import paths
from unbroken.store.commits.catalog import Catalog, condemned_objects
from unbroken.store.logs.journal import read_journal
from unbroken.store.logs.log import Key, Log, branch_of, key_of
from unbroken.store.sealed import read_sealed
from unbroken.store.tiers.traits import size_of

_MAX_TRIES = 16
"""Attempts to read another lineage while its writer removes old checkpoints."""


def is_begun(state: LogState) -> bool:
    """Return True once a lineage has had a commit.

    A branch that was interrupted before its first commit does not exist for a reader.
    """
    return bool(state.commits or state.pruned)


def lineage_names(tier: Tier) -> list[str]:
    """Return the lineages that have a folder in `runs`, `main` first.

    Folders with an invalid name, and lineages that are being removed, are skipped.
    """
    folders = tier.folders(paths.RUNS)
    gone = {paths.removed_lineage(folder) for folder in folders}
    found = [name for name in folders if paths.is_lineage(name) and name not in gone]
    return sorted(found, key=lambda name: (name != paths.MAIN, name))


def is_marked(tier: Tier, lineage: str) -> bool:
    """Return whether the lineage is being removed, in which case readers ignore it and its log."""
    return size_of(tier, paths.removal_mark(lineage)) is not None


def require_unmarked(tier: Tier, lineage: str) -> None:
    """Raise Refused if a lineage is being removed."""
    if lineage != paths.MAIN and is_marked(tier, lineage):
        raise Refused(
            f"lineage {lineage!r} is being removed: finish that with `unbroken branch --remove "
            f"{lineage}`, or choose another name"
        )


def unlogged(log: Log) -> str | None:
    """Return a file which shows that the main log has lost all its commits, or None.

    An empty log would otherwise look like a new run. The evidence is one of these:

    - a manifest of a generation that the log does not list
    - a pack, if the log lists no generation at all
    - a journal that has gone past a commit

    A run that was killed before its first commit also leaves packs and manifests, but only of
    generations that its log lists.
    """
    if log.lineage != paths.MAIN or is_begun(log.state) or log.state.condemned:
        return None
    written = {
        path: name.generation
        for path in log.tier.list(paths.MANIFESTS)
        if (name := paths.manifest_name(path)) is not None
    }
    pack = (
        None
        if log.state.generations
        else next(filter(paths.pack_origin, log.tier.list(paths.PACKS)), None)
    )
    journal = _journal_past_a_commit(log)
    if not (written or pack or journal):
        return None
    # Read again: a live writer logs before it writes the files found above.
    state = Log.open(log.tier, log.lineage).state
    if is_begun(state):
        return None
    known = {generation.number for generation in state.generations}
    return max(
        (path for path, generation in written.items() if generation not in known),
        default=journal if known else pack,
    )


def _journal_past_a_commit(log: Log) -> str | None:
    """Return the path of a `Store` or DCP journal that proves a commit, or None.

    Those writers open a new generation after a failed save. So if one journal has two saves, the
    first was committed.
    """
    # An unreadable file is no evidence; `verify` reports it.
    with suppress(Damaged, FileNotFoundError):
        if (
            log.state.generations
            and "writer" in read_sealed(log.tier, paths.RUN, "run", RunFacts)[0].options
        ):
            newest = log.state.generations[-1]
            if (
                sum(
                    isinstance(line.record, RootRecord)
                    for line in read_journal(log.tier, log.lineage, newest.number, newest.nonce)
                )
                > 1
            ):
                return paths.journal(log.lineage, newest.number)
    return None


def stood_on(log: Log) -> str | None:
    """Describe a branch's base in `main` if `main` has no checkpoint, as when only the branch was
    restored from a copy.
    """
    if log.lineage != paths.MAIN or is_begun(log.state) or log.state.condemned:
        return None
    for name in lineage_names(log.tier):
        branch = branch_of(Log.open(log.tier, name).state) if name != paths.MAIN else None
        if branch is not None and branch.parent == paths.MAIN:
            return f"that of step {branch.step}, the base of lineage {name!r}"
    return None


def require_log(log: Log) -> None:
    """Raise NoCheckpoint if the log lists no checkpoint only because it has lost entries.

    Costs nothing if it lists one.
    """
    if path := stood_on(log) or unlogged(log):
        raise NoCheckpoint(
            f"this run has made checkpoints such as {path}, but its log has lost their entries: "
            f"restore {paths.log_folder(log.lineage)} from a copy. A fresh start needs another "
            "folder."
        )


def require_lineage(log: Log) -> None:
    """Raise NoCheckpoint, listing the existing lineages, for an unknown branch.

    Raises Refused if it is being removed.
    """
    require_unmarked(log.tier, log.lineage)
    if log.lineage == paths.MAIN or is_begun(log.state) or log.damage:
        return
    if branch_of(log.state) is not None:
        raise NoCheckpoint(
            f"the creation of lineage {log.lineage!r} was interrupted: repeat `unbroken branch`"
        )
    there = [
        name
        for name in lineage_names(log.tier)
        if name == paths.MAIN or is_begun(Log.open(log.tier, name).state)
    ]
    raise NoCheckpoint(
        f"no lineage {log.lineage!r} here; there are {', '.join(there) or 'none'}: `unbroken "
        "branch` makes one"
    )


class OtherLineages:
    """Reads the logs of all lineages but one, to tell which shared files they need or condemn.

    The logs stay open, so a refresh costs one listing, and two reads per lineage.
    """

    def __init__(self, tier: Tier, lineage: str) -> None:
        self._tier = tier
        self._lineage = lineage
        self._logs: dict[str, Log] = {}
        self._catalogs: dict[str, Catalog] = {}

    def needed(self) -> set[str]:
        """Return the manifests and packs that other lineages need, including unfinished branches.

        Raises Damaged or Transient if that cannot be known. Nothing may be deleted then.
        """
        names = lineage_names(self._tier)
        if not names and not is_marked(self._tier, self._lineage):
            raise Transient(
                f"the listing of {paths.RUNS} lacks even this lineage, so it may hide branches: "
                "nothing is deleted"
            )
        return {path for log in self._look(names) for path in self._needed_by(log)}

    def bases(self) -> dict[Key, str]:
        """Return this lineage's checkpoints at which branches start, each with a branch's name.

        Raises Damaged if that cannot be known.
        """
        found = {}
        for log in self._look():
            branch = branch_of(log.state)
            if branch is None and log.damage:
                raise Damaged(
                    f"lineage {log.lineage}",
                    "it may branch from one of these checkpoints, and its log cannot be read: "
                    f"{log.damage[0]}",
                )
            if branch is not None and branch.parent == self._lineage:
                found[branch.step, branch.generation] = log.lineage
        return found

    def condemned(self) -> set[str]:
        """Return the objects that another lineage has condemned, whose chunks must not be reused.

        Unreadable logs are ignored.
        """
        found: set[str] = set()
        # Safe: a bad chunk is found when it is read, and a save must not fail for another lineage's
        # sake.
        with suppress(UnbrokenError):
            for log in self._look():
                found |= condemned_objects(log.state)
        return found

    def origins(self) -> set[str]:
        """Return the origins (`paths.origin`) of the other lineages' generations."""
        return {paths.origin(g.nonce) for log in self._look() for g in log.state.generations}

    def _look(self, names: list[str] | None = None) -> Iterator[Log]:
        if names is None:
            names = lineage_names(self._tier)
        for name in names:
            if name == self._lineage:
                continue
            log = self._logs.get(name)
            # The log may have been repaired, or the lineage recreated.
            if log is None or log.damage or not log.is_there():
                log = self._logs[name] = Log.open(self._tier, name)
            else:
                log.refresh()
            yield log

    def _needed_by(self, log: Log) -> set[str]:
        if log.damage:
            raise Damaged(
                f"lineage {log.lineage}",
                f"it may need what would be deleted, and its log cannot be read: {log.damage[0]}",
            )
        catalog = self._catalogs.setdefault(log.lineage, Catalog(self._tier))
        for _ in range(_MAX_TRIES):
            commits = log.state.commits
            catalog.forget_others({key_of(c) for c in commits})
            try:
                return {
                    path
                    for commit in self._pinned(log.state)
                    for path in self._objects(catalog, log.state, commit)
                }
            except Damaged:
                log.refresh()
                if log.state.commits == commits:
                    raise
        raise Transient(f"lineage {log.lineage} changes faster than it can be read")

    def _pinned(self, state: LogState) -> tuple[CommitEntry, ...]:
        """Return a lineage's commits. A branch that has none yet needs its base."""
        branch = branch_of(state)
        if branch is None or is_begun(state):
            return state.commits
        return (base_commit(branch.step, branch.generation, branch.state_root, branch.manifests),)

    def _objects(self, catalog: Catalog, state: LogState, commit: CommitEntry) -> set[str]:
        named = {ref.path for ref in commit.manifests}
        try:
            return named | catalog.packs(commit)
        except Damaged:
            # The packs are not needed: an unfinished branch cannot be completed without this
            # manifest, and a condemned commit is never read.
            if not is_begun(state) or key_of(commit) in {key_of(c) for c in state.condemned}:
                return named
            raise


def base_commit(
    step: int, generation: int, state_root: str, manifests: tuple[ManifestRef, ...]
) -> CommitEntry:
    """Reconstruct the commit that a branch entry refers to, from the fields that the
    entry records.
    """
    return CommitEntry(
        step=step,
        generation=generation,
        manifests=manifests,
        state_root=state_root,
        size_bytes=0,
        journal_head="",
        journal_lines=0,
    )
