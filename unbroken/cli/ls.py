"""`unbroken ls`: list the checkpoints of a run."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from unbroken.cli.branches import selected_branches
from unbroken.cli.output import (
    DirArgument,
    JsonOption,
    LineagesOption,
    console,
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
    from unbroken.checkpoint.archive import open_lineage

    branches = selected_branches(directory, lineage)
    archives = {one: open_lineage(one.folder, one.lineage) for one in branches}
    found = [
        msgspec.structs.replace(one, lineage=branch.name)
        for branch, archive in archives.items()
        for one in archive.steps()
    ]
    between = [
        msgspec.structs.replace(one, lineage=branch.name)
        for branch, archive in (archives.items() if with_replayable else ())
        if any(one.name == branch.lineage and one.replay is None for one in archive.lineages())
        for one in archive.replayable()
    ]
    damage = [text for archive in archives.values() for text in archive.damage]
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
    print(terminal_safe(_table(found, with_lineage=len(branches) > 1)))
    for one in between:
        console().print(_describe_steps(one))
    for branch in branches:
        if branch.is_current and branch.name != MAIN_LINEAGE:
            console().print(f"the run continues on the branch {branch.name}")
    by_folder = {branch.folder: archive for branch, archive in archives.items()}
    stored_bytes = sum(archive.stored_bytes() for archive in by_folder.values())
    console().print(f"{size(stored_bytes)} on disk in all")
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
    rows = [("step", "generation", "size", "created", "kind", "root", "branch")]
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
