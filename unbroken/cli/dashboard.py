"""`unbroken dashboard`: a web page and Prometheus metrics for a live or finished run."""

from __future__ import annotations

import os
import secrets
from typing import Annotated

import typer
from msgspec.structs import replace

from unbroken.cli import planning
from unbroken.cli.output import DirArgument, LineageOption, say, seconds
from unbroken.core.errors import NoCheckpoint
from unbroken.core.host.hosts import dashboard_token
from unbroken.core.host.os import die_with_parent, yield_to_others
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.ports import SystemClock

HostOption = Annotated[str, typer.Option(metavar="ADDRESS", help="Address to listen on.")]
StallOption = Annotated[
    str | None,
    typer.Option(
        metavar="TIME",
        help="Report a stall after this long without a step. Default: 5 minutes, or 20 steps.",
    ),
]


def command(
    directory: DirArgument,
    *,
    port: Annotated[
        int,
        typer.Option(
            min=0, max=65535, metavar="PORT", help="Port to listen on. 0 takes a free one."
        ),
    ] = 8470,
    host: HostOption = "127.0.0.1",
    stall_after: StallOption = None,
    price: planning.PriceOption = None,
    budget: planning.BudgetOption = None,
    total_steps: planning.TotalStepsOption = None,
    lineage: LineageOption = MAIN_LINEAGE,
    launcher: Annotated[
        int | None, typer.Option(hidden=True, help="End with this parent process.")
    ] = None,
) -> None:
    """Serve a read-only page that shows whether a run needs attention, and Prometheus metrics at
    /metrics.

    DIR is a run folder, a folder of runs, or the --log-dir of a script that only uses the launcher.
    The printed address has a new token, unless UNBROKEN_DASHBOARD_TOKEN sets one.
    """
    if launcher is not None:
        die_with_parent()
        yield_to_others()
        if os.getppid() != launcher:
            return
    from unbroken.cli.many_runs import fleet_of
    from unbroken.reporting.run_folders import find_runs
    from unbroken.web.fleet import Fleet
    from unbroken.web.server import Site, listen, serve
    from unbroken.web.watcher import Watcher

    given, clock = dashboard_token(), SystemClock()
    token = given or secrets.token_hex(24)
    folder, options = planning.watched(directory, lineage, price, budget, total_steps)
    if stall_after is not None:
        options = replace(options, stall_after_s=seconds("--stall-after", stall_after))

    def find_fleet() -> Fleet | None:
        runs = find_runs(folder) if launcher is None else {}
        return fleet_of(folder, runs, options, with_metrics=True) if runs else None

    watcher: Watcher | Fleet | None = find_fleet()
    if watcher is None:
        watcher = Watcher(folder, options, clock)
        try:
            watcher.update(with_history=False)
        except NoCheckpoint as error:
            say(f"{error}. Waiting for a run to start there.")
    with listen(host, port) as listener:
        say(
            "the dashboard is at "
            f"http://{f'[{host}]' if ':' in host else host}:{listener.getsockname()[1]}/"
            + ("" if given else f"?token={token}")
        )
        serve(Site(watcher, find_fleet, token, clock), listener)
