"""`unbroken ls`: list the checkpoints of a run."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from unbroken.cli.output import (
    DirArgument,
    JsonOption,
    LineagesOption,
    console,
    errors_as_exit_codes,
    histories,
    print_json,
    say,
)
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.log import terminal_safe
from unbroken.core.readable.amounts import counted, size

if TYPE_CHECKING:
    from unbroken.checkpoint.archive import CheckpointInfo
    from unbroken.checkpoint.certificate.replay import Replayable


def command(
    directory: DirArgument,
    lineage: LineagesOption = None,
    with_replayable: Annotated[
        bool,
        typer.Option(
            "--replayable", help="Also list the steps that `unbroken materialize` can recompute."
        ),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """List the checkpoints of a run and its branches, oldest first."""
    with errors_as_exit_codes(as_json):
        from unbroken.checkpoint.archive import open_lineage as open_run

        directory, names = histories(directory, lineage)
        archives = [open_run(directory, name) for name in names]
        trained = [
            one.name for one in archives[0].lineages() if one.replay is None and one.name in names
        ]
        found = [one for archive in archives for one in archive.steps()]
        between = (
            [one for name in trained for one in open_run(directory, name).replayable()]
            if with_replayable
            else []
        )
        damage = [text for archive in archives for text in archive.damage]
        for text in damage:
            say(f"damaged: {text}")
        if as_json:
            print_json(
                [*found, *({"kind": "replayable", **msgspec.to_builtins(one)} for one in between)]
            )
            return
        if not found and not damage:
            console().print("no checkpoint yet")
            return
        if not found:
            console().print("no usable checkpoint")
            raise typer.Exit(1)
        print(terminal_safe(_table(found, with_lineage=len(names) > 1)))
        for one in between:
            console().print(_describe_steps(one))
        console().print(f"{size(archives[0].stored_bytes())} on disk in all")
        for url, num in Counter(one.archived_in for one in found if one.archived_in).items():
            console().print(f"{counted(num, 'milestone')} archived in {url}")


def _describe_steps(one: Replayable) -> str:
    """Describe the steps between two checkpoints in one line."""
    steps = f"step {one.first}" if one.first == one.last else f"steps {one.first}-{one.last}"
    of = "" if one.lineage == MAIN_LINEAGE else f" of lineage {one.lineage}"
    if one.problem:
        return f"{steps}{of} cannot be recomputed: {one.problem}"
    roots = (
        f"the state roots of {len(one.roots)} of them are recorded"
        if one.roots
        else "only their losses are recorded"
    )
    return f"{steps}{of} can be recomputed from {one.base}; {roots}"


def _table(found: list[CheckpointInfo], *, with_lineage: bool) -> str:
    """Format the table by hand: rich takes seconds for 10,000 rows."""
    rows = [("step", "generation", "size", "created", "kind", "root", "lineage")]
    for one in found:
        kind = f"{one.kind}, milestone" if one.milestone else one.kind
        kind += ", archived" if one.archived_in else ""
        kind = (
            kind
            if one.loss is None
            else (
                f"{kind} (weights within {one.loss.weights.rms:.2%}, moments "
                f"{one.loss.moments.rms:.2%})"
            )
        )
        rows.append(
            (
                str(one.step),
                str(one.generation),
                size(one.size_bytes),
                one.created,
                kind,
                one.root[:16],
                one.lineage,
            )
        )
    columns = list(zip(*rows, strict=True))[: None if with_lineage else -1]
    widths = [max(map(len, column)) for column in columns]
    return "\n".join(
        "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()
        for row in zip(*columns, strict=True)
    )
