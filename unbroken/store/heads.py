"""Record on which branch a run continues after a person has gone back to an older checkpoint.

Going back moves and deletes nothing. A branch from one of the run's own checkpoints is a lineage.
One from a trainer's checkpoint shares no state with the run and may have other data or settings, so
it is a run of its own in `branches/NAME`. In both cases, the name `main` stands for the newest such
branch from then on, and `original` for the history that the run began with.
"""

from __future__ import annotations

import itertools

import msgspec
from msgspec import Struct

from unbroken.core.errors import Damaged, Fenced, ForeignFolder, Permanent
from unbroken.store import paths
from unbroken.store.commits.lineages import lineage_names
from unbroken.store.copies.ownership import require_own_copy
from unbroken.store.logs.register import TierRegister
from unbroken.store.tiers.choose import tier_at
from unbroken.store.tiers.traits import size_of

ORIGINAL = "original"


class Head(Struct, frozen=True, kw_only=True):
    """A branch on which the run has continued.

    Attributes:
        run: The name of its run in `branches`, or "" for the run folder itself.
        lineage: Its lineage in that run.
    """

    run: str = ""
    lineage: str = paths.MAIN

    @property
    def name(self) -> str:
        """The name that selects this branch, as in `DIR@NAME`."""
        if self.lineage != paths.MAIN:
            return self.lineage
        return self.run or ORIGINAL

    def folder_in(self, directory: str) -> str:
        """Return the branch's folder in a run folder, or in its copy."""
        if not self.run:
            return directory
        return f"{directory.rstrip('/')}/{paths.BRANCHES}/{paths.check_lineage(self.run)}"


class Heads(Struct, frozen=True, kw_only=True):
    """The stored record of the branches on which a run has continued.

    It includes what the last launch has named, so that repeating its command does not go back
    again.

    Attributes:
        branches: The branches that going back has created, oldest first.
        named_step: The step of the trainer's checkpoint that was named last.
        start_from: The checkpoint of this run that `start_from` has named last, as LINEAGE:STEP.
    """

    branches: tuple[Head, ...] = ()
    named_step: int | None = None
    start_from: str = ""


def read_heads(directory: str, copy_to: str | None = None) -> Heads | None:
    """Return a run's record of its branches, or None if it has none.

    If the run folder is lost, the record comes from the copy.
    """
    try:
        stored = TierRegister(tier_at(directory), paths.HEADS).read()
        if not stored.version and copy_to and not holds_run(directory):
            return read_heads(copy_to)
    except (OSError, Permanent, ForeignFolder):
        # Opening the run explains what is wrong with the folder.
        return None
    try:
        return msgspec.json.decode(stored.value, type=Heads) if stored.version else None
    except (ValueError, msgspec.DecodeError) as error:
        raise Damaged(
            f"{directory}/{paths.HEADS}",
            f"does not say on which branch the run continues ({error})",
        ) from error


def write_heads(directory: str, heads: Heads, copy_to: str | None = None) -> None:
    """Replace the record, also in the copy if one is given.

    Raises Fenced if another launch does so at the same time, and Refused if the copy is not this
    folder's.
    """
    if copy_to:
        require_own_copy(directory, copy_to)
    for place in filter(None, (copy_to, directory)):
        register = TierRegister(tier_at(place), paths.HEADS)
        if not register.swap(register.read().version, msgspec.json.encode(heads)):
            raise Fenced(
                f"{place}: another job is opening this run. Stop it, or use another folder"
            )


def root_of(folder: str) -> str:
    """Invert `Head.folder_in`."""
    root, is_branch, name = folder.rpartition(f"/{paths.BRANCHES}/")
    return root if is_branch and "/" not in name else folder


def holds_run(directory: str) -> bool:
    """Return whether a run has been created in a folder. Raises if the storage cannot tell."""
    return size_of(tier_at(directory), paths.RUN) is not None


def find_head(directory: str, heads: Heads | None, name: str = paths.MAIN) -> Head:
    """Return the branch that a name stands for.

    The branch's folder may hold no run yet, because it has still to be created or downloaded.
    """
    if heads is None or not heads.branches:
        return Head(lineage=name)
    newest_first = [head for head in reversed(heads.branches) if not _is_removed(directory, head)]
    newest_first.append(Head())
    if name == paths.MAIN:
        return newest_first[0]
    for head in newest_first:
        if name in lineage_names(tier_at(head.folder_in(directory))):
            return Head(run=head.run, lineage=name)
    return next((head for head in newest_first if head.name == name), Head(lineage=name))


def locate(directory: str, name: str = paths.MAIN) -> tuple[str, str]:
    """Return the folder and the lineage that a reader opens for a name.

    A branch whose folder holds no run yet is ignored.
    """
    heads = read_heads(directory) or Heads()
    created = tuple(head for head in heads.branches if holds_run(head.folder_in(directory)))
    head = find_head(directory, Heads(branches=created), name)
    return head.folder_in(directory), head.lineage


def free_name(directory: str, heads: Heads, step: int) -> str:
    """Return an unused name for a branch from this step."""
    taken = set(tier_at(directory).folders(paths.BRANCHES))
    for head in (Head(), *heads.branches):
        taken.add(head.name)
        taken.update(lineage_names(tier_at(head.folder_in(directory))))
    names = itertools.chain(
        [f"from-{step}"], (f"from-{step}.{number}" for number in itertools.count(2))
    )
    return next(name for name in names if name not in taken)


def _is_removed(directory: str, head: Head) -> bool:
    folder = head.folder_in(directory)
    return (
        head.lineage != paths.MAIN
        and holds_run(folder)
        and head.lineage not in lineage_names(tier_at(folder))
    )
