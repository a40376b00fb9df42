"""`unbroken report`: where a run's time and money went."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer
from msgspec.structs import asdict

from unbroken.cli import planning
from unbroken.cli.output import (
    DirArgument,
    JsonOption,
    LineageOption,
    console,
    errors_as_exit_codes,
    print_json,
    say,
    styled,
)
from unbroken.cli.progress import showing_progress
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
    with errors_as_exit_codes(as_json):
        from unbroken.checkpoint.reference import chosen_lineage
        from unbroken.cli import many_runs
        from unbroken.reporting import summaries
        from unbroken.reporting.run_folders import find_runs
        from unbroken.web.reports import report_page
        from unbroken.web.watcher import Options, read_history

        per_hour, limit = planning.price_and_budget(price, budget)
        folder, lineage = chosen_lineage(directory, lineage)
        options = Options(lineage=lineage, price=per_hour, budget=limit, total_steps=total_steps)
        if runs := find_runs(folder):
            many_runs.report(many_runs.fleet_of(folder, runs, options), html, as_json=as_json)
            return
        with showing_progress("Reading the journal", as_json):
            history = read_history(folder, options, with_metrics=html is not None)
        ledger, cost = history.ledger, history.cost
        if html is not None:
            html.write_text(report_page(directory, history), encoding="utf-8")
            say(f"wrote {html}")
        if as_json:
            print_json(
                {name: value for name, value in asdict(ledger).items() if name != "timeline"}
                | {"cost": cost}
            )
            return
        console().print(styled(ledger.summary(), "bold"))
        for line in summaries.pause_lines(ledger):
            console().print(line)
        if ledger.finished is False:
            where = f" at step {ledger.step:,}" if ledger.step else ""
            console().print(
                f"The run is unfinished{where}. An interruption is counted once the run has "
                "resumed from it."
            )
        if ledger.gave_up is not None:
            console().print(styled(ledger.gave_up.text, "bold red", f" {ledger.gave_up.remedy}"))
        planning.print_rows(summaries.cause_rows(ledger, cost))
        planning.print_rows(summaries.incident_rows(ledger, cost))
        if lines := [*(summaries.cost_lines(cost) if cost else []), *ledger.notes]:
            console().print("", *lines, sep="\n")
