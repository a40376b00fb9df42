"""`unbroken materialize`: recompute a checkpoint that is not stored."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from unbroken.cli.output import (
    DirArgument,
    JsonOption,
    LineageOption,
    console,
    print_result,
    say,
    styled,
)
from unbroken.core.journal.records import MAIN_LINEAGE

if TYPE_CHECKING:
    from unbroken.cluster.materialize import Materialized


def command(  # noqa: PLR0917  (typer reads the signature)
    directory: DirArgument,
    step: Annotated[
        int, typer.Argument(metavar="STEP", min=0, help="Step to recompute.", show_default=False)
    ],
    script: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="-- SCRIPT [ARGS]",
            help="The training script of the run, as `unbroken run` takes it.",
            show_default=False,
        ),
    ] = None,
    name: Annotated[
        str | None,
        typer.Option(
            "--as",
            metavar="NAME",
            help="Branch to store it in. Default: replay-STEP.",
            show_default=False,
        ),
    ] = None,
    num_ranks: Annotated[
        int | None,
        typer.Option(
            "--nproc-per-node",
            min=1,
            metavar="N",
            help="Workers. Default: as in the run.",
            show_default=False,
        ),
    ] = None,
    lineage: LineageOption = MAIN_LINEAGE,
    as_json: JsonOption = False,
) -> None:
    """Recompute a checkpoint that is not stored, and verify it.

    Runs the training script from the nearest earlier checkpoint. Exits with 1 if the result differs
    from what the run recorded.

    The result is a milestone on a new branch; the run is not modified. Repeat the command to resume
    after an interruption.
    """
    from unbroken.checkpoint.reference import chosen_lineage
    from unbroken.cluster.materialize import materialize

    directory, lineage = chosen_lineage(directory, lineage)
    made = materialize(
        directory, step, script or [], say, lineage=lineage, name=name, num_ranks=num_ranks
    )
    print_result(made, _print, as_json)
    raise typer.Exit(made.exit_code)


def _print(made: Materialized) -> None:
    where = f"step {made.step}"
    if made.outcome == "stored":
        console().print(
            f"{where} is stored in lineage {made.lineage}: nothing to make, root {made.root[:16]}"
        )
        return
    for text in made.differences:
        console().print(styled("environment changed", "yellow", f": {text}"))
    if made.outcome == "parted":
        console().print(styled("diverged", "red", f": {made.reason}"))
    elif made.outcome == "unfinished":
        console().print(styled("unfinished", "red", f": {made.reason}"))
    elif made.proof is not None:
        by = (
            "the recorded state root"
            if made.proof.by_root
            else "the recorded losses; no root of this step is recorded"
        )
        before = "was already recomputed" if made.outcome == "there" else "was recomputed"
        console().print(
            f"{where} {before}, as milestone of lineage {made.lineage}, from step {made.base}, "
            f"root {made.root[:16]}"
        )
        console().print(
            styled(
                "proven",
                "green",
                f" by {by}: {made.proof.steps} steps and {made.proof.roots} roots are equal",
            )
        )
