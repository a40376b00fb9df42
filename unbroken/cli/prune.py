"""`unbroken prune`: apply retention rules and remove the leftovers of interrupted saves."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer
from msgspec import Struct, structs
from rich.table import Table

from unbroken.cli.branches import selected_branches
from unbroken.cli.output import (
    DirArgument,
    DryRunOption,
    JsonOption,
    LineagesOption,
    console,
    print_json,
    print_line_or_json,
    say,
)
from unbroken.cli.progress import showing_progress
from unbroken.core.errors import Fenced, NoCheckpoint, UnbrokenError
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.ports import SystemClock, unix_time
from unbroken.core.readable.amounts import counted, size
from unbroken.health.doctor.capacity import folder_bytes

if TYPE_CHECKING:
    from unbroken.checkpoint.prune import Pruning


class _Rules(NamedTuple):
    """The retention rules on the command line. None means that one is not given."""

    keep: int | None = None
    keep_every: str | None = None
    keep_hours: int | None = None
    keep_best: str | None = None


class _Pruned(Struct):
    """The pruned branches of one run, and why others were `skipped`."""

    branches: list[Pruning] = []
    skipped: list[str] = []
    exit_code: int = 0

    def skip(self, what: str, error: UnbrokenError | OSError) -> None:
        """Note an error. A running job, and one that has no checkpoint yet, are no failure."""
        self.skipped.append(f"{what} was skipped: {error}")
        if not isinstance(error, (Fenced, NoCheckpoint)):
            self.exit_code = getattr(error, "exit_code", 1)


def command(  # noqa: PLR0917  (typer reads the signature)
    directory: DirArgument,
    keep: Annotated[
        int | None,
        typer.Option(metavar="N", help="Keep the newest N checkpoints.", show_default=False),
    ] = None,
    keep_every: Annotated[
        str | None,
        typer.Option(
            metavar="STEPS",
            help="Keep the first checkpoint at or after each multiple of STEPS.",
            show_default=False,
        ),
    ] = None,
    keep_hours: Annotated[
        int | None,
        typer.Option(
            metavar="H",
            help="Keep one per hour for the last H hours that have one.",
            show_default=False,
        ),
    ] = None,
    keep_best: Annotated[
        str | None,
        typer.Option(
            metavar="METRIC",
            help='Keep the best by a logged metric: val_loss, or "accuracy max 3".',
            show_default=False,
        ),
    ] = None,
    orphans: Annotated[
        bool,
        typer.Option(
            "--orphans",
            help="Instead, remove the files of branches that were deleted from runs/ by hand.",
        ),
    ] = False,
    dry_run: DryRunOption = False,
    lineage: LineagesOption = None,
    as_json: JsonOption = False,
) -> None:
    """Remove old checkpoints and the leftovers of interrupted saves.

    With no rule, uses the rules that each branch was last started with. With any rule, --keep
    defaults to 3, and the hourly and daily history is removed.

    Always keeps the newest checkpoint of each branch, milestones and data that branches need.
    Refused while a run or Store is writing. DIR may be a folder of runs, whose running jobs are
    skipped.
    """
    from unbroken.checkpoint.reference import chosen_lineage
    from unbroken.reporting.run_folders import find_runs

    rules = _Rules(keep, keep_every, keep_hours, keep_best)
    if orphans:
        folder, lineage = chosen_lineage(directory, lineage or MAIN_LINEAGE)
        if lineage != MAIN_LINEAGE or rules != _Rules():
            raise ValueError(
                "--orphans takes no rules and no --lineage: it removes files that belong to "
                "no lineage"
            )
        _remove_orphans(folder, dry_run=dry_run, as_json=as_json)
    elif lineage is None and os.path.isdir(directory) and (runs := find_runs(directory)):
        _prune_runs(directory, runs, rules, dry_run=dry_run, as_json=as_json)
    else:
        _prune_run(directory, lineage, rules, dry_run=dry_run, as_json=as_json)


def _prune_branches(
    directory: str, lineage: str | None, rules: _Rules, *, dry_run: bool
) -> _Pruned:
    """Prune the selected branches. The first is the current one, whose errors are raised."""
    from unbroken.checkpoint.archive import open_lineage

    pruned = _Pruned()
    branches = sorted(selected_branches(directory, lineage), key=lambda one: not one.is_current)
    for branch in branches:
        try:
            archive = open_lineage(branch.folder, branch.lineage)
            made = archive.prune(**rules._asdict(), dry_run=dry_run)
            pruned.branches.append(structs.replace(made, lineage=branch.name))
        except UnbrokenError as error:
            if branch is branches[0]:
                raise
            pruned.skip(f"the branch {branch.name}", error)
    return pruned


def _prune_run(
    directory: str, lineage: str | None, rules: _Rules, *, dry_run: bool, as_json: bool
) -> None:
    from unbroken.checkpoint.reference import parse_place

    with showing_progress("Pruning", as_json):
        pruned = _prune_branches(directory, lineage, rules, dry_run=dry_run)
    first, *others = pruned.branches
    if as_json:
        print_json(structs.asdict(first) | {"other_branches": others, "skipped": pruned.skipped})
    else:
        for made in pruned.branches:
            if others:
                console().print(f"branch {made.lineage}:")
            _print_checkpoints(made)
        root = parse_place(directory).directory
        _print_space(pruned.branches, root, dry_run=dry_run)
        _mention_orphans(root)
    for text in pruned.skipped:
        say(text)
    raise typer.Exit(pruned.exit_code)


def _prune_runs(
    directory: str, runs: dict[str, str], rules: _Rules, *, dry_run: bool, as_json: bool
) -> None:
    """Prune each run but those that are running, and backups. An error skips only its own run."""
    from unbroken.reporting.status import status_at
    from unbroken.store.copies.ownership import read_owner
    from unbroken.store.tiers.choose import tier_at

    results = {}
    for name, path in runs.items():
        pruned = _Pruned()
        try:
            if status_at(path, unix_time(SystemClock())).is_live:
                raise Fenced("its job is running")
            if (owner := read_owner(tier_at(path))) is not None:
                raise Fenced(f"it is the backup of {owner.folder}")
            with showing_progress(f"Pruning {name}", as_json):
                pruned = _prune_branches(path, None, rules, dry_run=dry_run)
        except (UnbrokenError, OSError) as error:
            pruned.skip("the run", error)
        results[name] = pruned
        if not as_json:
            console().print(f"{name}: {_summary(pruned, dry_run=dry_run)}")
    if as_json:
        listed = [{"name": name, **structs.asdict(one)} for name, one in results.items()]
        print_json({"runs": listed})
    else:
        branches = [made for one in results.values() for made in one.branches]
        _print_space(branches, directory, dry_run=dry_run)
    raise typer.Exit(max(one.exit_code for one in results.values()))


def _summary(pruned: _Pruned, *, dry_run: bool) -> str:
    num_gone = sum(len(made.goes) for made in pruned.branches)
    num_kept = sum(len(made.stays) for made in pruned.branches)
    removed = f"{counted(num_gone, 'checkpoint')} {'would be ' * dry_run}removed, {num_kept} kept"
    return "; ".join([removed, *pruned.skipped] if pruned.branches else pruned.skipped)


def _remove_orphans(directory: str, *, dry_run: bool, as_json: bool) -> None:
    from unbroken.checkpoint.remove import remove_orphans

    with showing_progress("Looking for orphans", as_json):
        gone = remove_orphans(directory, dry_run=dry_run)
    would = "would be freed" if dry_run else "freed"
    files = f"{gone.num_files} files that no lineage has written or needs"
    print_line_or_json(f"{size(gone.freed_bytes)} {would}: {files}", gone, as_json)


def _mention_orphans(directory: str) -> None:
    from unbroken.checkpoint.remove import remove_orphans

    with suppress(UnbrokenError):  # safe: it is only a hint
        if (found := remove_orphans(directory, dry_run=True)).num_files:
            told = f"{found.num_files} more files, {size(found.freed_bytes)}, belong to no lineage"
            console().print(f"{told}: `unbroken prune DIR --orphans` removes them")


def _print_checkpoints(made: Pruning) -> None:
    table = Table("step", "generation", "", "why", box=None)
    removed = "would be removed" if made.dry_run else "removed"
    rows = [(one, "kept") for one in made.stays] + [(one, removed) for one in made.goes]
    for one, fate in sorted(rows, key=lambda row: (row[0].step, row[0].generation)):
        table.add_row(str(one.step), str(one.generation), fate, "; ".join(one.reasons))
    console().print(table)
    console().print(f"kept: {made.rules}")


def _print_space(branches: list[Pruning], directory: str, *, dry_run: bool) -> None:
    freed_bytes = sum(made.freed_bytes for made in branches)
    console().print(
        f"{size(freed_bytes)} {'would be freed' if dry_run else 'freed'}: "
        f"{sum(made.num_files for made in branches)} files, "
        f"{sum(made.num_leftovers for made in branches)} of them left by interrupted saves"
    )
    if freed_bytes < sum(one.size_bytes for made in branches for one in made.goes) / 2:
        console().print(
            "Checkpoints are compressed and share what has not changed, such as frozen weights. "
            "Those bytes stay with the last one that needs them."
        )
    if (held_bytes := folder_bytes(directory)) is not None:
        console().print(f"{directory} now holds {size(held_bytes)}.")
