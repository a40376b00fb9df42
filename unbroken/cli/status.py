"""`unbroken status`: whether a run is alive, and how far it has come."""

from __future__ import annotations

import contextlib
from typing import Annotated

import typer
from msgspec.structs import replace

from unbroken.cli import planning
from unbroken.cli.output import (
    DirArgument,
    JsonOption,
    LineageOption,
)
from unbroken.core.journal.records import MAIN_LINEAGE


def command(
    directory: DirArgument,
    *,
    watch: Annotated[
        bool,
        typer.Option(
            "--watch", help="Refresh until Ctrl-C. With --json, print one line each time."
        ),
    ] = False,
    total_steps: planning.TotalStepsOption = None,
    price: planning.PriceOption = None,
    budget: planning.BudgetOption = None,
    lineage: LineageOption = MAIN_LINEAGE,
    as_json: JsonOption = False,
) -> None:
    """Show whether a run is alive, its progress, its nodes' health, what a failure would lose now,
    and its cost.

    For a folder of runs, list them with those that need action first.
    """
    from unbroken.cli import many_runs, one_run
    from unbroken.reporting.run_folders import find_runs

    folder, options = planning.watched(directory, lineage, price, budget, total_steps)
    options = replace(options, max_points=0)
    with contextlib.suppress(KeyboardInterrupt):
        if runs := find_runs(folder):
            fleet = many_runs.fleet_of(folder, runs, options)
            many_runs.status(fleet, watch=watch, as_json=as_json)
        else:
            one_run.show_status(folder, options, watch=watch, as_json=as_json)
