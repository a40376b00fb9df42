"""Open the branch of a run that a command names, or list all of them.

The storage code is imported on first use, because `--help` and `unbroken run` do not need it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from unbroken.core.journal.records import MAIN_LINEAGE

if TYPE_CHECKING:
    from unbroken.checkpoint.archive import Archive


class NamedBranch(NamedTuple):
    """Where a branch is stored, and the `name` that selects it in `DIR@NAME`.

    Attributes:
        is_current: The job's usual command trains this branch.
    """

    folder: str
    lineage: str
    name: str
    is_current: bool


def open_branch(reference: str, lineage: str) -> Archive:
    """Open the branch that `DIR@NAME` or `--lineage` names, or else the run's current one."""
    from unbroken.checkpoint.archive import open_lineage
    from unbroken.checkpoint.reference import chosen_lineage

    return open_lineage(*chosen_lineage(reference, lineage))


def selected_branches(reference: str, lineage: str | None) -> list[NamedBranch]:
    """Return the branch that `DIR@NAME` or `--lineage` names, or else all branches of the run."""
    from unbroken.checkpoint.archive import open_lineage
    from unbroken.checkpoint.reference import chosen_lineage, parse_place
    from unbroken.store.heads import Head, Heads, holds_run, locate, read_heads

    folder, named = chosen_lineage(reference, lineage or MAIN_LINEAGE)
    root = parse_place(reference).directory
    heads = read_heads(root) or Heads()
    current = locate(root)
    runs = {head.folder_in(root): head.run for head in (Head(), *heads.branches)}
    if lineage is not None or reference != root:
        places = [(folder, named)]
    else:
        stored = [one for one in runs if one == folder or holds_run(one)]
        places = [(one, found.name) for one in stored for found in open_lineage(one).lineages()]

    def name_of(folder: str, lineage: str) -> str:
        # Once a run has gone back, `main` selects its newest branch, and not its first.
        return Head(run=runs[folder], lineage=lineage).name if heads.branches else lineage

    return [NamedBranch(*place, name_of(*place), place == current) for place in places]
