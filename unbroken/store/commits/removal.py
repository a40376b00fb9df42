"""Delete a branch (`unbroken branch --remove`), and find orphaned files (`prune --orphans`).

A branch is removed in this order (I2). Repeating an interrupted removal completes it.

1. The caller withdraws all its checkpoints in its log.
2. `mark` writes the *removal mark*, which hides the branch. Its half-deleted log would otherwise
   look corrupt to the other lineages.
3. `erase` deletes the manifests and packs, then the log and the journals, and last the mark.

An *orphan* is a manifest or pack that no existing lineage has written or needs. Orphans are deleted
only on request, because a missing log may be restored. A file's name has its *origin*, which
identifies the generation that wrote it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress

import msgspec

from unbroken.core.errors import Damaged, Refused
from unbroken.core.journal.records import LogEntry, PruneEntry, Writer
from unbroken.core.ports import Tier, failpoint
from unbroken.store import paths
from unbroken.store.commits.catalog import Catalog
from unbroken.store.commits.lineages import OtherLineages, base_commit, is_marked, lineage_names
from unbroken.store.logs.log import Log, branch_of

_HEADER_BYTES = 4096
"""Upper bound on the size of a journal's first line."""


def require_no_children(tier: Tier, lineage: str) -> None:
    """Raise Refused if a branch starts from this lineage, which holds its earlier history."""
    for name in lineage_names(tier):
        branch = (
            branch_of(Log.open(tier, name).state) if name not in (paths.MAIN, lineage) else None
        )
        if branch is not None and branch.parent == lineage:
            raise Refused(
                f"lineage {name!r} was branched off from {lineage!r}, which holds the history "
                f"before that: remove {name!r} first"
            )


def mark(tier: Tier, lineage: str, writer: Writer) -> None:
    """Durably mark the lineage as removed."""
    with suppress(FileExistsError):
        tier.create(paths.removal_mark(lineage), [msgspec.json.encode(writer)])
    failpoint("remove.marked")


def only_of(tier: Tier, lineage: str) -> list[str]:
    """Return the manifests, then the packs, that only this lineage needs.

    Raises Damaged or Transient if another lineage's needs cannot be read. Those are read after the
    listing, so that a reference added in between is seen.
    """
    log = Log.open(tier, lineage)
    named: set[str] = set()

    def see(line: LogEntry) -> None:
        if isinstance(line.entry, PruneEntry):
            named.update(line.entry.objects)

    log.audit(see)
    catalog, branch = Catalog(tier), branch_of(log.state)
    base = (
        ()
        if branch is None
        else (base_commit(branch.step, branch.generation, branch.state_root, branch.manifests),)
    )
    for commit in (*base, *log.state.commits):
        named.update(catalog.files(commit))
    origins = {paths.origin(g.nonce) for g in log.state.generations}
    found = [path for folder in (paths.MANIFESTS, paths.PACKS) for path in tier.list(folder)]
    going = [
        path
        for path in found
        if paths.origin_of(path) in origins or (path in named and paths.origin_of(path) is not None)
    ]
    needed = OtherLineages(tier, lineage).needed()
    return [path for path in going if path not in needed]


def records_of(tier: Tier, lineage: str) -> list[str]:
    """The log and the journals of a lineage."""
    return [*tier.list(paths.log_folder(lineage)), *tier.list(paths.journal_folder(lineage))]


def erase(
    tier: Tier, lineage: str, delete: Callable[[Iterable[str]], None], settle: Callable[[], None]
) -> None:
    """Delete a marked lineage's objects, records and finally its mark.

    The caller holds its lease. Raises as `only_of` does.

    `settle` syncs the deletions, so that a power loss cannot bring back records without the mark.
    """
    assert is_marked(tier, lineage), "marked first"
    going = only_of(tier, lineage)
    delete(path for path in going if path.startswith(paths.MANIFESTS))
    failpoint("remove.manifests")
    delete(path for path in going if not path.startswith(paths.MANIFESTS))
    failpoint("remove.packs")
    delete([*tier.list(paths.skipped_folder(lineage)), *records_of(tier, lineage)])
    settle()
    failpoint("remove.records")
    delete([paths.removal_mark(lineage)])


def orphans(tier: Tier) -> list[str]:
    """Return the manifests, then packs, that no existing lineage wrote or needs.

    Raises Refused if a log is damaged.

    Logs are read after the listing: a writer logs its generation before writing objects, so a
    concurrent new lineage is seen. Journals cover lost log entries. The caller must hold the lease
    of `main`, because a restore from a copy writes objects before their generation.
    """
    found = [
        path
        for folder in (paths.MANIFESTS, paths.PACKS)
        for path in tier.list(folder)
        if paths.origin_of(path) is not None
    ]
    failpoint("orphans.listed")
    everyone = OtherLineages(tier, "")
    try:
        known = everyone.needed()
    except Damaged as error:
        raise Refused(
            f"cannot tell which files are orphaned, and nothing has been removed: {error}"
        ) from error
    origins = everyone.origins() | {paths.origin(nonce) for nonce in _journal_nonces(tier)}
    return [path for path in found if path not in known and paths.origin_of(path) not in origins]


def _journal_nonces(tier: Tier) -> set[str]:
    """Nonces of generations that have a journal, whether or not a log knows them."""
    found = set()
    for lineage in lineage_names(tier):
        for path in tier.list(paths.journal_folder(lineage)):
            # A journal with a torn first line is skipped, because no checkpoint can refer to it.
            with suppress(msgspec.MsgspecError, FileNotFoundError):
                header = msgspec.json.decode(
                    tier.read(path, 0, _HEADER_BYTES).partition(b"\n")[0], type=dict[str, object]
                )
                found.add(str(header.get("nonce", "")))
    return found
