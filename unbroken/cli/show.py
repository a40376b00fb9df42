"""`unbroken show`: describe a run and one of its checkpoints."""

from __future__ import annotations

from shlex import quote
from typing import TYPE_CHECKING, Annotated

import typer
from rich.table import Table

from unbroken.cli.output import (
    DirArgument,
    JsonOption,
    LineageOption,
    StepOption,
    console,
    print_json,
    table_of,
)
from unbroken.core.errors import NoCheckpoint
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.readable.amounts import size

if TYPE_CHECKING:
    from unbroken.checkpoint.archive import Archive
    from unbroken.checkpoint.reference import CheckpointReference

DATA_GRADES = {
    "exact": "on any number of ranks",
    "equal-world-size": "on the same number of ranks",
    "order-only": "never: the order is kept, but random augmentation differs",
}

SHOWN_OPTIONS = ("seed", "data", "keep", "batch_scaling", "started_from", "imported")
"""The stored options that a user has chosen. `--json` has all."""


def command(
    directory: DirArgument,
    *,
    variables: Annotated[
        bool, typer.Option("--variables", help="List every variable of the checkpoint.")
    ] = False,
    clock: Annotated[
        bool, typer.Option("--clock", help="Show each rank's generation and step.")
    ] = False,
    step: StepOption = None,
    lineage: LineageOption = MAIN_LINEAGE,
    as_json: JsonOption = False,
) -> None:
    """Show a run's settings and one of its checkpoints.

    Shows the newest checkpoint, unless DIR@STEP or --step selects another.
    """
    from unbroken.checkpoint.archive import open_lineage as open_run
    from unbroken.checkpoint.reference import chosen

    place = chosen(directory, lineage, step)
    archive = open_run(place.directory, place.lineage)
    if clock and (variables or place.step is not None):
        raise ValueError(
            "--clock shows the run as it is now: give it without a step and without --variables"
        )
    if clock:
        _show_clock(place, as_json)
    elif variables:
        _show_variables(archive, place.step, as_json)
    else:
        _show_overview(archive, place, as_json)


def _show_clock(place: CheckpointReference, as_json: bool) -> None:
    from unbroken.cli.planning import opened
    from unbroken.reporting.clocks import read_clocks

    with opened(place.directory, place.lineage) as repository:
        clocks = read_clocks(repository)
    if as_json:
        print_json(clocks)
        return
    rows = (
        (name, entry.ranks, str(entry.generation), str(entry.step))
        for name, clock in clocks.items()
        for entry in clock
    )
    console().print(table_of(("", "", "generation", "step"), rows))


def _show_variables(archive: Archive, step: int | None, as_json: bool) -> None:
    found = archive.variables(step)
    if as_json:
        print_json({"num_variables": len(found), "variables": found})
        return
    header = ("name", "layer", "kind", "role", "scope", "size", "hash", "captured")
    rows = (
        (
            *(one[key] for key in header[:5]),
            size(one["size_bytes"]) if one["derived_from"] is None else f"of {one['derived_from']}",
            one["hash"][:16],
            one["captured"],
        )
        for one in found
    )
    console().print(table_of(header, rows))
    console().print(f"{len(found)} variables")


def _show_overview(archive: Archive, place: CheckpointReference, as_json: bool) -> None:
    from unbroken.store.commits.quantise import in_words

    step = place.step
    checkpoints = archive.steps()
    newest = checkpoints[-1] if checkpoints else None
    one = (
        newest
        if step is None
        else next((found for found in checkpoints if found.step == step), None)
    )
    if one is None and step is not None:
        where = f"{place.directory}, lineage {place.lineage}"
        raise NoCheckpoint(
            f"{where}: no checkpoint of step {step}: `unbroken ls {quote(str(place.directory))}` "
            "lists the available steps"
        )
    if as_json:
        print_json(
            {
                "facts": archive.facts,
                "num_checkpoints": len(checkpoints),
                "newest" if step is None else "checkpoint": one,
            }
        )
        return
    table = Table(box=None, show_header=False)
    table.add_row("run", archive.facts.run_id)
    table.add_row("created", archive.facts.created)
    for name, value in sorted(archive.facts.options.items()):
        if name == "grade":  # a property of the data loader; only `certify` grades the run
            table.add_row("exact resume", DATA_GRADES.get(str(value), str(value)))
        elif name not in SHOWN_OPTIONS:
            continue
        elif isinstance(value, dict):
            table.add_row(
                name, ", ".join(f"{key}={item}" for key, item in value.items() if item is not None)
            )
        else:
            table.add_row(name, str(value))
    table.add_row("checkpoints", str(len(checkpoints)))
    if one is not None:
        name = "newest" if step is None else "checkpoint"
        table.add_row(
            name,
            f"step {one.step}, generation {one.generation}, {size(one.size_bytes)}, {one.kind}, "
            f"root {one.root}",
        )
        if one.loss is not None:
            table.add_row("quantisation error", in_words(one.loss))
            table.add_row("exact root", one.loss.exact_root)
    console().print(table)
