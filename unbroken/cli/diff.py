"""`unbroken diff`: compare two checkpoints and their histories."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from unbroken.cli.output import (
    JsonOption,
    console,
    mention_other_trainings,
    print_result,
    styled,
    table_of,
)
from unbroken.cli.progress import showing_progress

if TYPE_CHECKING:
    from unbroken.checkpoint.archive import Diff
    from unbroken.checkpoint.certificate.divergence import Parting
    from unbroken.checkpoint.diff import Difference

_PLACE = "DIR, DIR@STEP, DIR@LINEAGE or DIR@LINEAGE:STEP"


def command(
    a: Annotated[
        str,
        typer.Argument(
            metavar="A",
            help=f"{_PLACE}. Default step: the newest that both have.",
            callback=mention_other_trainings,
            show_default=False,
        ),
    ],
    b: Annotated[
        str,
        typer.Argument(
            metavar="B", help=_PLACE + ".", callback=mention_other_trainings, show_default=False
        ),
    ],
    as_json: JsonOption = False,
) -> None:
    """Compare two checkpoints and find where the runs diverge.

    Lists the variables that differ and the first step with different samples, loss or state. Exits
    with 1 if anything differs.
    """
    from unbroken.checkpoint.archive import open_lineage as open_run
    from unbroken.checkpoint.reference import chosen

    one, two = chosen(a), chosen(b)
    with showing_progress("Comparing", as_json):
        found = open_run(one.directory, one.lineage).diff(
            open_run(two.directory, two.lineage), one.step, two.step
        )
    print_result(found, _print, as_json)
    raise typer.Exit(0 if found.equal else 1)


def _print(found: Diff) -> None:
    console().print(
        f"step {found.steps[0]} and step {found.steps[1]}: state roots "
        f"{'equal' if found.state_equal else 'differ'}"
    )
    counted = [one for one in found.differences if one.counts]
    if counted:
        header = ("variable", "role", "", "A", "B", "elements", "largest difference", "first at")
        console().print(table_of(header, map(_row, counted)))
    for one in found.differences:
        if not one.counts and one.what == "value" and not one.rank:
            console().print(f"recorded only: {one.name} is {one.before} and {one.after}")
    for name, step in (
        ("samples", found.journal.samples),
        ("losses", found.journal.losses),
        ("roots", found.journal.roots),
    ):
        console().print(_describe_parting(name, step, found.journal))
    console().print(
        styled("equal", "green")
        if found.equal
        else styled("different", "red", f": {len(counted)} variables")
    )


def _row(one: Difference) -> tuple[str, ...]:
    name = one.name if one.rank is None else f"{one.name} (rank {one.rank})"
    elements = f"{one.num_differing} of {one.num_elements}" if one.num_elements else ""
    far = "" if one.max_abs is None else f"{one.max_abs:g}"
    return (
        name,
        one.role,
        one.what,
        one.before,
        one.after,
        elements,
        far,
        "" if one.first is None else str(one.first),
    )


def _describe_parting(name: str, step: int | None, journal: Parting) -> str:
    if step is None:
        return f"{name}: equal in all {journal.steps} common steps"
    return f"{name}: equal to step {step - 1}, first different at {step}"
