"""`unbroken quantise`: replace old checkpoints with smaller, inexact ones."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer
from rich.table import Table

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
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.limits import KEEP_NEWEST
from unbroken.core.readable.amounts import size

if TYPE_CHECKING:
    from unbroken.checkpoint.maintenance import Quantisation


def command(  # noqa: PLR0917  (typer reads the signature)
    directory: DirArgument,
    weights: Annotated[
        str, typer.Option(metavar="fp8|int8|int7|int4|int3", help="Format for weights.")
    ] = "int7",
    moments: Annotated[
        str, typer.Option(metavar="fp8|int8|int7|int4|int3", help="Format for optimizer moments.")
    ] = "int4",
    keep_exact: Annotated[
        int, typer.Option(metavar="N", help="Keep the newest N checkpoints exact.")
    ] = KEEP_NEWEST,
    milestones: Annotated[
        bool, typer.Option("--milestones", help="Also quantise milestones.")
    ] = False,
    dry_run: DryRunOption = False,
    lineage: LineageOption = MAIN_LINEAGE,
    as_json: JsonOption = False,
) -> None:
    """Shrink old checkpoints by quantising them. This cannot be undone.

    Only weights and optimizer moments lose precision. The error is measured, stored and shown.

    The newest checkpoint and branch points stay exact. Resuming from a quantised checkpoint
    requires Run(allow_lossy=True).

    Refused while a run or Store is writing.
    """
    with errors_as_exit_codes(as_json):
        from unbroken.checkpoint.archive import open_lineage as open_run
        from unbroken.checkpoint.reference import chosen_lineage

        directory, lineage = chosen_lineage(directory, lineage)
        with showing_progress("Quantising", as_json):
            made = open_run(directory, lineage).quantise(
                weights=weights,
                moments=moments,
                keep_exact=keep_exact,
                milestones=milestones,
                dry_run=dry_run,
            )
        if as_json:
            print_json(made)
        else:
            _print(made)


def _print(made: Quantisation) -> None:
    from unbroken.store.commits.quantise import in_words

    table = Table("step", "generation", "size", "", "", box=None)
    fate = "would be quantised" if made.dry_run else "quantised"
    rows = [
        (one.step, one, fate, "" if one.loss is None else in_words(one.loss))
        for one in made.quantised
    ]
    # These entries have another type, but the same fields for the table.
    rows += [(one.step, one, "unchanged", "; ".join(one.reasons)) for one in made.stays]  # type: ignore[misc]
    for step, one, what, why in sorted(rows, key=lambda row: row[0]):
        table.add_row(str(step), str(one.generation), size(one.size_bytes), what, why)
    console().print(table)
    if made.quantised and not made.dry_run:
        console().print(
            f"weights {made.weights}, moments {made.moments}: {size(made.freed_bytes)} freed"
        )
    elif not made.quantised:
        console().print("nothing to do")
