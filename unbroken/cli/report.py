"""`unbroken report`: where a run's time and money went."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer
from msgspec.structs import asdict

from unbroken.cli import planning
from unbroken.cli.output import DirArgument, JsonOption, LineageOption, console, errors_as_exit_codes, print_json, say, styled
from unbroken.core.records import MAIN_LINEAGE


def command(
    directory: DirArgument,
    *,
    html: Annotated[Path | None, typer.Option(metavar="FILE", help="Also write a page with a timeline.")] = None,
    price: planning.PriceOption = None,
    budget: planning.BudgetOption = None,
    total_steps: planning.TotalStepsOption = None,
    lineage: LineageOption = MAIN_LINEAGE,
    as_json: JsonOption = False,
) -> None:
    """Show the effective training time ratio (ETTR), the lost time by cause, and each incident.

    DIR is a run folder, or the --log-dir of a script that only uses the launcher.
    """
    with errors_as_exit_codes(as_json):
        from unbroken.planner import pages
        from unbroken.planner.budget import cost_of
        from unbroken.planner.launches import ledger_of, read_launches
        from unbroken.planner.ledger import read_ledger
        from unbroken.store.paths import RUN

        per_hour, limit = planning.price_and_budget(price, budget)
        if not Path(directory, RUN).expanduser().exists() and (launches := read_launches(directory)):
            ledger = ledger_of(launches)
        else:
            with planning.opened(directory, lineage) as repository:
                ledger = read_ledger(repository)
        cost = None if per_hour is None else cost_of(ledger, per_hour, limit, total_steps)
        if html is not None:
            html.write_text(pages.report_page(directory, ledger, cost), encoding="utf-8", errors="replace")
            say(f"wrote {html}")
        if as_json:
            print_json({name: value for name, value in asdict(ledger).items() if name != "timeline"} | {"cost": cost})
            return
        console().print(styled(ledger.summary(), "bold"))
        planning.print_rows(pages.cause_rows(ledger, cost))
        planning.print_rows(pages.incident_rows(ledger))
        if lines := [*(pages.cost_lines(cost) if cost else []), *ledger.notes]:
            console().print("", *lines, sep="\n")
