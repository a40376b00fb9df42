"""`unbroken report`: where a run's time and money went."""

from __future__ import annotations

from pathlib import Path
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
    html: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Also write a page with the loss curve and a timeline."),
    ] = None,
    price: planning.PriceOption = None,
    budget: planning.BudgetOption = None,
    total_steps: planning.TotalStepsOption = None,
    lineage: LineageOption = MAIN_LINEAGE,
    as_json: JsonOption = False,
) -> None:
    """Show the effective training time ratio (ETTR), the lost time by cause, and each incident.

    DIR is a run folder, a folder of runs, or the --log-dir of a script that only uses the launcher.
    """
    from unbroken.cli import many_runs, one_run
    from unbroken.reporting.run_folders import find_runs

    folder, options = planning.watched(directory, lineage, price, budget, total_steps)
    if html is None:
        options = replace(options, max_points=0)
    if runs := find_runs(folder):
        many_runs.report(many_runs.fleet_of(folder, runs, options), html, as_json=as_json)
    else:
        one_run.show_report(folder, options, html, as_json=as_json)
