"""`unbroken quantise`: replace old checkpoints with smaller, inexact ones."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from unbroken.cli.branches import open_branch
from unbroken.cli.output import (
    DirArgument,
    DryRunOption,
    JsonOption,
    LineageOption,
    console,
    print_result,
    table_of,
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
    with showing_progress("Quantising", as_json):
        made = open_branch(directory, lineage).quantise(
            weights=weights,
            moments=moments,
            keep_exact=keep_exact,
            milestones=milestones,
            dry_run=dry_run,
        )
    print_result(made, _print, as_json)


def _print(made: Quantisation) -> None:
    from unbroken.store.commits.quantise import in_words

    fate = "would be quantised" if made.dry_run else "quantised"
    changed = [
        (one.step, one.generation, one.size_bytes, fate, in_words(one.loss) if one.loss else "")
        for one in made.quantised
    ]
    unchanged = [
        (one.step, one.generation, one.size_bytes, "unchanged", "; ".join(one.reasons))
        for one in made.stays
    ]
    rows = [
        (str(step), str(generation), size(size_bytes), what, why)
        for step, generation, size_bytes, what, why in sorted(changed + unchanged)
    ]
    console().print(table_of(("step", "generation", "size", "", ""), rows))
    if made.quantised and not made.dry_run:
        console().print(
            f"weights {made.weights}, moments {made.moments}: {size(made.freed_bytes)} freed"
        )
    elif not made.quantised:
        console().print("nothing to do")
