"""`unbroken export`: write a checkpoint in a format that other tools read."""

from __future__ import annotations

from typing import Annotated

import typer

from unbroken.cli.output import (
    DirArgument,
    JsonOption,
    LineageOption,
    StepOption,
    console,
    errors_as_exit_codes,
    print_json,
    say,
)
from unbroken.cli.progress import showing_progress
from unbroken.core.journal.records import MAIN_LINEAGE


def command(  # noqa: PLR0917  (typer reads the signature)
    directory: DirArgument,
    to: Annotated[
        str,
        typer.Option(
            "--to",
            metavar="PATH",
            help="A new file (torch), or else a new folder.",
            show_default=False,
        ),
    ],
    format_: Annotated[
        str, typer.Option("--format", metavar="safetensors|torch|megatron", help="Output format.")
    ] = "safetensors",
    step: StepOption = None,
    lineage: LineageOption = MAIN_LINEAGE,
    allow_lossy: Annotated[
        bool, typer.Option("--allow-lossy", help="Allow a quantised (inexact) checkpoint.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Export a checkpoint as safetensors, as a PyTorch file or for Megatron-LM.

    Writes a folder of safetensors files and JSON, or one file for torch.load(weights_only=True).
    A PEFT model becomes an adapter folder. The run of an attached Megatron-LM job can also become a
    folder for its --load. Never overwrites.
    """
    with errors_as_exit_codes(as_json):
        from unbroken.checkpoint.archive import open_lineage as open_run
        from unbroken.checkpoint.reference import chosen

        place = chosen(directory, lineage, step)
        with showing_progress("Exporting", as_json):
            made = open_run(place.directory, place.lineage).export(
                to, place.step, format_, allow_lossy=allow_lossy
            )
        for note in made.notes:
            say(note)
        if as_json:
            print_json(made)
        else:
            console().print(f"exported step {made.step} to {made.path}: {', '.join(made.files)}")
