"""`unbroken export`: write a checkpoint in a format that other tools read."""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated

import typer
from msgspec import structs

from unbroken.cli.output import (
    DirArgument,
    JsonOption,
    LineageOption,
    StepOption,
    print_line_or_json,
    say,
)
from unbroken.cli.progress import showing_progress
from unbroken.core.errors import UnbrokenError
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.options.values import as_choice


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
    optimizer: Annotated[
        bool, typer.Option("--optimizer", help="Also write the optimizer's state.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Export a checkpoint as safetensors, as a PyTorch file or for Megatron-LM.

    Writes a folder of safetensors files and JSON, or one file for torch.load(weights_only=True).
    The folder of a transformers model has its configuration and tokenizer, and a PEFT model becomes
    an adapter folder. The run of an attached Megatron-LM job can also become a folder for its
    --load. A running job is first asked to save its newest step. Never overwrites.
    """
    from unbroken.checkpoint.archive import open_lineage as open_run
    from unbroken.checkpoint.export import check_request
    from unbroken.checkpoint.reference import chosen, parse_place
    from unbroken.cli.job_requests import RunningJob
    from unbroken.store.heads import locate

    place = chosen(directory, lineage, step)
    archive = open_run(place.directory, place.lineage)
    root, notes = parse_place(directory).directory, []
    check_request(to, as_choice(format_), place.directory)  # before the job is asked to save
    if place.step is None and (place.directory, place.lineage) == locate(root):
        # A run whose state cannot be told may still have a checkpoint to export.
        with suppress(UnbrokenError), showing_progress("Saving the newest step", as_json):
            notes = RunningJob(root).catch_up()
    with showing_progress("Exporting", as_json):
        made = archive.export(to, place.step, format_, allow_lossy=allow_lossy, optimizer=optimizer)
    made = structs.replace(made, notes=[*made.notes, *notes])
    for note in made.notes:
        say(note)
    line = f"exported step {made.step} to {made.path}: {', '.join(made.files)}"
    print_line_or_json(line, made, as_json)
