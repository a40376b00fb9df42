"""`unbroken leave`: turn a run's newest state into the trainer's own checkpoint."""

from __future__ import annotations

import argparse
import itertools
import os
import tempfile
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from unbroken.cli.output import (
    JsonOption,
    console,
    print_json,
    say_on_own_line,
)
from unbroken.core.errors import Refused
from unbroken.core.launch.attachment import Attachment
from unbroken.core.launch.leaving import LEAVE, LeaveRequest, OwnCheckpoint

_TRAINERS = ("transformers.Trainer", "lightning.Trainer")
"""The `loader` that the runs of these trainers record."""
_LOOP = "loops"

_FINISHED = (
    "the loop of {directory} has finished, so no step is left after which it could save. Use the "
    "script's own files, or `unbroken export`"
)
_TRAINS_ON = (
    "A loop cannot be made to save, so it trains on until the script has written its next "
    "checkpoint. If it writes none, press Ctrl-C and use `unbroken export`."
)


def command(
    args: Annotated[
        list[str], typer.Argument(metavar="--attach DIR -- COMMAND", show_default=False)
    ],
    as_json: JsonOption = False,
) -> None:
    """Write the newest state as the trainer's own checkpoint, to go on without unbroken.

    Stop the job, and replace `run` with `leave` in its command. The job starts and resumes, the
    Hugging Face Trainer or Lightning saves where it always does, and the job ends before its next
    step. A plain loop trains on until it has saved its next checkpoint. The run folder stays
    usable.
    """
    checkpoint = _launch(args, *_run_to_leave(_attached_folder(args)))
    if as_json:
        print_json(checkpoint)
        return
    console().print(f"Saved step {checkpoint.step:,} as {checkpoint.path}")
    how = f"pass that path as {checkpoint.argument}"
    if not checkpoint.argument or checkpoint.argument.startswith("-"):
        option = f", as with {checkpoint.argument}" if checkpoint.argument else ""
        how = f"have the plain command resume from it{option}"
    console().print(f"To go on without unbroken, {how}.")
    for note in checkpoint.notes:
        console().print(note)


def _attached_folder(args: list[str]) -> str:
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--attach", nargs="?")
    directory: str | None = parser.parse_known_args(args)[0].attach
    if not directory:
        raise ValueError("name the run folder: unbroken leave --attach DIR -- COMMAND")
    return directory


def _run_to_leave(directory: str) -> tuple[str, bool]:
    """Return the folder of the command's first unfinished training, or else of its last, and
    whether that is a plain loop.
    """
    from unbroken.checkpoint.reference import chosen_lineage
    from unbroken.same_training.runs import run_is_finished
    from unbroken.store.repository import Repository, naming
    from unbroken.store.tiers.choose import absolute, tier_at
    from unbroken.worker.attach.trainings import has_run

    first = absolute(directory)
    later = map(Attachment(directory=first).directory_of, itertools.count(2))
    runs = [first, *itertools.takewhile(has_run, later)]
    chosen = next((run for run in runs if not run_is_finished(run)), runs[-1])

    folder, lineage = chosen_lineage(chosen)
    with naming(folder):
        options = Repository.open(tier_at(folder), lineage).facts.options
    loader = options.get("data", {}).get("loader")
    if loader not in (*_TRAINERS, _LOOP):
        raise Refused(
            f"{chosen}: only the Hugging Face Trainer, Lightning and an unchanged loop can be left "
            "this way. `unbroken export` writes the state for other programs"
        )
    if loader == _LOOP and run_is_finished(chosen):
        raise Refused(_FINISHED.format(directory=chosen))
    return chosen, loader == _LOOP


def _launch(args: list[str], directory: str, is_loop: bool) -> OwnCheckpoint:
    from unbroken.cluster import start

    if is_loop:
        say_on_own_line(_TRAINS_ON)
    with tempfile.TemporaryDirectory(prefix="unbroken-leave-") as scratch:
        answer = Path(scratch, "answer.json")
        request = LeaveRequest(
            directory=directory, answer_file=str(answer), pid=os.getpid(), awaits_own_save=is_loop
        )
        os.environ[LEAVE] = msgspec.json.encode(request).decode()

        def say(line: str) -> None:
            if not answer.exists():  # later lines are about the stop that we have asked for
                say_on_own_line(line)

        outcome, _ = start(args, say)
        if answer.exists():
            return msgspec.json.decode(answer.read_bytes(), type=OwnCheckpoint)
    if is_loop and not (outcome.exit_code or outcome.end_signal):
        raise Refused(_FINISHED.format(directory=directory))
    error = Refused(
        f"no checkpoint was written, and {directory} still has the run: {outcome.reason}"
    )
    error.exit_code = outcome.exit_code or error.exit_code
    raise error
