"""`unbroken report`: where a run's time and money went."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import asdict, replace

from unbroken.cli import planning
from unbroken.cli.output import (
    DirArgument,
    JsonOption,
    LineageOption,
    console,
    print_json,
    print_rows,
    say,
    styled,
)
from unbroken.cli.progress import showing_progress
from unbroken.core.errors import NoCheckpoint
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.ports import SystemClock

if TYPE_CHECKING:
    from unbroken.reporting.state import Status
    from unbroken.web.view import View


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
    from unbroken.cli import many_runs
    from unbroken.cli.run_state import state_keys
    from unbroken.reporting.run_folders import find_runs
    from unbroken.web.reports import report_page
    from unbroken.web.watcher import Watcher

    folder, options = planning.watched(directory, lineage, price, budget, total_steps)
    if html is None:
        options = replace(options, max_points=0)
    if runs := find_runs(folder):
        many_runs.report(many_runs.fleet_of(folder, runs, options), html, as_json=as_json)
        return
    with showing_progress("Reading the journal", as_json):
        view = Watcher(folder, options, SystemClock()).update()
    status, history = view.status, view.history
    if status is None or not (history or view.launches):
        problem = f"{folder}: No training is recorded here yet."
        raise NoCheckpoint(" ".join([problem, *view.unreadable_journals]))
    if html is not None:
        html.write_text(report_page(view), encoding="utf-8")
        say(f"wrote {html}")
    if as_json:
        keys = asdict(history.ledger) | {"cost": history.cost} if history else {}
        keys.pop("timeline", None)
        print_json(keys | state_keys(view, status))
    else:
        _print(view, status)


def _print(view: View, status: Status) -> None:
    from unbroken.cli.run_state import print_state
    from unbroken.reporting import summaries

    out, history = console(), view.history
    if history is None:
        print_state(view, status)
        print_rows(summaries.incident_rows(None, None, view.launches))
        return
    ledger, cost = history.ledger, history.cost
    out.print(styled(ledger.summary(), "bold"))
    for line in summaries.pause_lines(ledger):
        out.print(line)
    print_state(view, status, omitted=("corruption",))  # the notes describe that
    if not (status.finished or status.may_be_finished):
        out.print("The run is unfinished. An interruption is counted once it has resumed from it.")
    print_rows(summaries.cause_rows(ledger, cost))
    print_rows(summaries.incident_rows(ledger, cost, view.launches))
    # The state above has the lines of a launch that has failed.
    last = next((one for one in reversed(ledger.incidents) if one.output), None)
    if last is not None and status.phase != "failed":
        heading = f"\nThe last lines before the failure after step {last.step:,}:"
        out.print(styled(heading, "bold", f"\n{last.output}"))
    if lines := [*(summaries.cost_lines(cost) if cost else []), *ledger.notes]:
        out.print("", *lines, sep="\n")
