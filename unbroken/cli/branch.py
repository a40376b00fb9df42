"""`unbroken branch`: create or remove a branch of a run."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec import structs

from unbroken.cli.output import (
    DirArgument,
    JsonOption,
    LineageOption,
    console,
    print_line_or_json,
    print_result,
)
from unbroken.cli.progress import showing_progress
from unbroken.core.errors import Fenced, NoCheckpoint
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.ports import SystemClock
from unbroken.core.readable.amounts import size

if TYPE_CHECKING:
    from unbroken.checkpoint.archive import Archive
    from unbroken.checkpoint.branch import Branch

_AGENT_EXIT_S = 5.0
"""The agent of a launch that was refused outlives it for a moment."""

_USAGE = (
    "give STEP and NAME to create a branch, or --remove NAME to remove one; --dry-run requires "
    "--remove"
)


def command(  # noqa: PLR0917  (typer reads the signature)
    directory: DirArgument,
    step: Annotated[
        int | None,
        typer.Argument(
            metavar="STEP", min=0, help="Step of the checkpoint to branch from.", show_default=False
        ),
    ] = None,
    name: Annotated[
        str | None,
        typer.Argument(
            metavar="NAME",
            help="Name of the new branch: letters, digits, '.', '_', '-'.",
            show_default=False,
        ),
    ] = None,
    settings: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="NAME=VALUE",
            help="A hyper-parameter to change: lr=1e-4, or 1.lr=1e-4 in group 1.",
            show_default=False,
        ),
    ] = None,
    remove: Annotated[
        str | None,
        typer.Option(
            "--remove",
            metavar="NAME",
            help="Remove this branch and the files only it uses.",
            show_default=False,
        ),
    ] = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="With --remove: show what would be removed.")
    ] = False,
    switch: Annotated[
        bool,
        typer.Option(
            "--switch",
            help="Continue the run on the new branch. STEP then defaults to the newest checkpoint.",
        ),
    ] = False,
    lineage: LineageOption = MAIN_LINEAGE,
    as_json: JsonOption = False,
) -> None:
    """Create a branch from a checkpoint, or remove one.

    The branch is stored in the same folder and copies no state. Train it with
    `Run(DIR, lineage=NAME)`. After --switch, the job's usual command trains it.

    --remove NAME deletes a branch with its checkpoints and history, unless it is being trained or
    has branches of its own.
    """
    if remove is not None:
        if step is not None or settings or switch:
            raise ValueError("--remove NAME takes no STEP, NAME or --set, and no --switch")
        _remove(directory, lineage, remove, dry_run=dry_run, as_json=as_json)
    elif dry_run:
        raise ValueError(_USAGE)
    else:
        with showing_progress("Branching", as_json):
            if switch:
                _refuse_while_written(directory, lineage)
            made = create(directory, step, name, lineage, settings or [], switch=switch)
        print_result(made, partial(_print_branch, has_switched=switch), as_json)


def create(
    directory: str,
    step: int | None,
    name: str | None = None,
    lineage: str = MAIN_LINEAGE,
    settings: Sequence[str] = (),
    *,
    switch: bool,
) -> Branch:
    """Create a branch. With `switch`, the run continues on it from its next start."""
    from unbroken.checkpoint.archive import open_lineage
    from unbroken.checkpoint.reference import chosen_lineage, parse_place
    from unbroken.store.heads import Head, Heads, free_name, read_heads, write_heads

    root = parse_place(directory).directory
    folder, lineage = chosen_lineage(directory, lineage)
    if not switch:
        if step is None or name is None:
            raise ValueError(_USAGE)
        return open_lineage(folder, lineage).branch(step, name, _pairs(settings))
    archive = open_lineage(folder, lineage)
    step = _newest_step(archive, root) if step is None else step
    name = name or free_name(root, read_heads(root) or Heads(), step)
    made = open_lineage(folder, _trained_on(archive, lineage, step)).branch(
        step, name, _pairs(settings)
    )
    heads = read_heads(root) or Heads()
    run = next((head.run for head in heads.branches if head.folder_in(root) == folder), "")
    write_heads(
        root, structs.replace(heads, branches=(*heads.branches, Head(run=run, lineage=name)))
    )
    return made


def _print_branch(made: Branch, *, has_switched: bool) -> None:
    for change in made.changes:
        console().print(f"changed: {change.pointer}: {change.before} -> {change.after}")
    name = made.lineage
    how = f'train it with lineage="{name}", or with UNBROKEN_LINEAGE={name}'
    if has_switched:
        how = "the run continues on it"
    console().print(f"lineage {name} begins at step {made.step} of {made.parent}: {how}")


def _refuse_while_written(directory: str, lineage: str) -> None:
    """Raise Fenced if a job could still move on."""
    from unbroken.checkpoint.reference import chosen_lineage
    from unbroken.store.logs.lease import holder

    clock = SystemClock()
    deadline_s = clock.monotonic() + _AGENT_EXIT_S
    while (writer := holder(*chosen_lineage(directory, lineage))) is not None:
        if clock.monotonic() > deadline_s:
            raise Fenced(
                f"process {writer.pid} is writing {directory}: stop the job, and try again"
            )
        clock.sleep(0.1)


def _newest_step(archive: Archive, root: str) -> int:
    if not (checkpoints := archive.steps()):
        raise NoCheckpoint(f"{root} has no checkpoint to branch from")
    return checkpoints[-1].step


def _trained_on(archive: Archive, lineage: str, step: int) -> str:
    """Return the lineage that has trained a step: this one, or before its base an ancestor."""
    lineages = {one.name: one for one in archive.lineages()}
    while (found := lineages.pop(lineage, None)) and found.parent and step < found.base_step:
        lineage = found.parent
    return lineage


def _remove(directory: str, lineage: str, name: str, *, dry_run: bool, as_json: bool) -> None:
    from unbroken.checkpoint.reference import chosen_lineage
    from unbroken.checkpoint.remove import remove_branch

    folder, _ = chosen_lineage(directory, lineage)
    gone = remove_branch(folder, name, dry_run=dry_run)
    would, freed = ("would be removed", "would be freed") if dry_run else ("is removed", "freed")
    steps = (
        f"{len(gone.steps)} checkpoints, steps {gone.steps[0]} to {gone.steps[-1]}"
        if gone.steps
        else "without checkpoints"
    )
    freed = f"{gone.num_files} files, {size(gone.freed_bytes)} {freed}"
    print_line_or_json(f"lineage {name} {would}: {steps}; {freed}", gone, as_json)


def _pairs(settings: Sequence[str]) -> dict[str, str]:
    found: dict[str, str] = {}
    for text in settings:
        key, separator, value = text.partition("=")
        if not separator or not key or key in found:
            raise ValueError(f"--set {text}: give KEY=VALUE, each key once, such as --set lr=1e-4")
        found[key] = value
    return found
