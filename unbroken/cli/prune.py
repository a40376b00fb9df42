"""`unbroken prune`: apply retention rules and remove the leftovers of interrupted saves."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer
from rich.table import Table

from unbroken.cli.disk_use import folder_bytes
from unbroken.cli.output import (
    DirArgument,
    DryRunOption,
    JsonOption,
    LineageOption,
    console,
    errors_as_exit_codes,
    print_json,
)
from unbroken.cli.progress import showing_progress
from unbroken.core.errors import UnbrokenError
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.readable.amounts import size

if TYPE_CHECKING:
    from unbroken.checkpoint.prune import Pruning


class _Rules(NamedTuple):
    """The retention rules on the command line. None means that one is not given."""

    keep: int | None = None
    keep_every: str | None = None
    keep_hours: int | None = None
    keep_best: str | None = None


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
    lineage: LineageOption = MAIN_LINEAGE,
    as_json: JsonOption = False,
) -> None:
    """Remove old checkpoints and the leftovers of interrupted saves.

    With no rule, uses the rules that the run was last started with. With any rule, --keep defaults
    to 3.

    Always keeps the newest checkpoint, milestones and data that branches need. Refused while a run
    or Store is writing.
    """
    with errors_as_exit_codes(as_json):
        from unbroken.checkpoint.reference import chosen_lineage

        directory, lineage = chosen_lineage(directory, lineage)
        rules = _Rules(keep, keep_every, keep_hours, keep_best)
        if not orphans:
            _prune(directory, lineage, rules, dry_run=dry_run, as_json=as_json)
        elif lineage == MAIN_LINEAGE and rules == _Rules():
            _remove_orphans(directory, dry_run=dry_run, as_json=as_json)
        else:
            raise ValueError(
                "--orphans takes no rules and no --lineage: it removes files that belong to "
                "no lineage"
            )


def _prune(directory: str, lineage: str, rules: _Rules, *, dry_run: bool, as_json: bool) -> None:
    from unbroken.checkpoint.archive import open_lineage

    with showing_progress("Pruning", as_json):
        made = open_lineage(directory, lineage).prune(**rules._asdict(), dry_run=dry_run)
    if as_json:
        print_json(made)
        return
    _print_checkpoints(made)
    _print_space(made, directory)
    _mention_orphans(directory)


def _remove_orphans(directory: str, *, dry_run: bool, as_json: bool) -> None:
    from unbroken.checkpoint.remove import remove_orphans

    with showing_progress("Looking for orphans", as_json):
        gone = remove_orphans(directory, dry_run=dry_run)
    if as_json:
        print_json(gone)
        return
    would = "would be freed" if dry_run else "freed"
    console().print(
        f"{size(gone.freed_bytes)} {would}: {gone.num_files} files that no lineage has written or "
        "needs"
    )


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


def _print_space(made: Pruning, directory: str) -> None:
    would = "would be freed" if made.dry_run else "freed"
    console().print(
        f"{size(made.freed_bytes)} {would}: {made.num_files} files, {made.num_leftovers} of them "
        "left by interrupted saves"
    )
    if made.freed_bytes < sum(one.size_bytes for one in made.goes) / 2:
        console().print(
            "Checkpoints are compressed and share what has not changed, such as frozen weights. "
            "Those bytes stay with the last one that needs them."
        )
    if (held_bytes := folder_bytes(directory)) is not None:
        console().print(f"{directory} now holds {size(held_bytes)}.")
