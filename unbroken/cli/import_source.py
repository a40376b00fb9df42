"""`unbroken import`: convert another tool's checkpoint to a Store folder."""

from __future__ import annotations

from typing import Annotated

import typer

from unbroken.cli.output import JsonOption, console, print_json, say
from unbroken.cli.progress import showing_progress
from unbroken.core.readable.amounts import size

_STEP_HELP = "Step to import if SOURCE has several, or the number to assign if SOURCE records none."


def command(
    source: Annotated[
        str, typer.Argument(metavar="SOURCE", help="Checkpoint file or folder.", show_default=False)
    ],
    directory: Annotated[
        str, typer.Argument(metavar="DIR", help="A new folder.", show_default=False)
    ],
    step: Annotated[
        int | None, typer.Option(min=0, metavar="STEP", help=_STEP_HELP, show_default=False)
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Import a checkpoint written by another tool.

    Reads torch, DCP, safetensors, Hugging Face, Lightning and Orbax checkpoints into a new folder.
    No code in the source is executed.
    """
    from unbroken.checkpoint.archive import import_checkpoint
    from unbroken.checkpoint.importing.files import printable

    with showing_progress("Reading the source", as_json):
        made = import_checkpoint(source, directory, step)
    for note in (*made.notes, *(f"not stored: {text}" for text in made.not_stored)):
        say(printable(note))
    if as_json:
        print_json(made)
        return
    out = console()
    out.print(
        f"{made.format}: imported {made.num_tensors} tensors ({size(made.size_bytes)}) into "
        f"{made.path} as step {made.step}"
    )
    out.print(f"understood: {', '.join(made.taken) or 'nothing, but all is stored'}")
    if made.left_over:
        out.print(f"stored, but not understood: {printable(', '.join(made.left_over))}")
