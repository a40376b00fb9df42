"""What `status`, `report` and `dashboard` do with a folder of runs."""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import asdict, replace
from rich.text import Text

from unbroken.cli.output import console, print_json, print_rows, say, styled, table_of
from unbroken.cli.progress import showing_progress
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.ports import SystemClock, unix_time
from unbroken.core.readable import progress
from unbroken.planner.quantities import Money
from unbroken.web import overview as tables
from unbroken.web.fleet import IDLE_POLL_S, Fleet
from unbroken.web.overview import Overview, overview_of
from unbroken.web.watcher import Options

STATUS_READING_S = 2.5
"""`status` aims to answer within this time. It first reads the state of each run. In the rest of
the time, it reads as many whole journals as it can, which only the lost time needs.
"""
MIN_HISTORY_SHARE = 0.2
"""The journals get this share of that time, even if the states have used all of it."""
STEPS_PER_S = 70_000
"""About how fast a journal is read."""
STATUS_NODES = 10
POINTS_PER_RUN = 100_000

_STYLES = {"act": "bold red", "watch": "yellow", "fine": ""}


def fleet_of(
    directory: str, runs: dict[str, str], options: Options, *, with_metrics: bool = False
) -> Fleet:
    """Read the present state of each run.

    Raises ValueError for an option that describes a single run.
    """
    given = {
        "--total-steps": options.total_steps,
        "--budget": options.budget,
        "--lineage": options.lineage != MAIN_LINEAGE,
    }
    for flag, value in given.items():
        if value:
            raise ValueError(
                f"{flag} is for one run, but {directory} is a folder of runs. Give one, such as "
                f"{next(iter(runs.values()))}"
            )
    shared = replace(options, max_points=POINTS_PER_RUN if with_metrics else 0)
    fleet = Fleet(directory, runs, shared, SystemClock())
    fleet.update()
    return fleet


def status(fleet: Fleet, *, watch: bool, as_json: bool) -> None:
    """Print the runs, with the lost time of as many as can be read at once."""
    clock = SystemClock()
    while True:
        deadline_s = max(
            fleet.opened_s + STATUS_READING_S,
            clock.monotonic() + MIN_HISTORY_SHARE * STATUS_READING_S,
        )
        views = fleet.views()
        for name in fleet.unloaded():
            if clock.monotonic() + views[name].step / STEPS_PER_S < deadline_s:
                fleet.load(name)
        overview = overview_of(fleet.views(), unix_time(clock))
        if as_json:
            _print_json(overview)
        else:
            if watch:
                console().clear()
            _print(overview, fleet.options.price, STATUS_NODES)
            if fleet.unloaded():
                console().print(
                    "",
                    "The other journals are too long to read here. `unbroken report` adds up all "
                    "of them.",
                    sep="\n",
                )
        if not watch:
            return
        clock.sleep(IDLE_POLL_S)
        fleet.search()
        fleet.update()


def report(fleet: Fleet, html: Path | None, *, as_json: bool) -> None:
    """Print the runs, with the lost time of all."""
    names = fleet.unloaded()
    with showing_progress("Reading the journals", as_json):
        for name in progress.track("Reading the journals", names, len(names)):
            fleet.load(name)
    views = fleet.views()
    # A long report must not call the runs that it read first out of date.
    overview = overview_of(views, min(view.read_s for view in views.values()))
    if html is not None:
        from unbroken.web.overview_page import overview_page

        html.write_text(
            overview_page(fleet.directory, overview, fleet.options.price, is_live=False),
            encoding="utf-8",
        )
        say(f"wrote {html}")
    if as_json:
        _print_json(overview)
    else:
        _print(overview, fleet.options.price, None)


def _print_json(overview: Overview) -> None:
    runs = [
        asdict(run) | {"concerns": [asdict(one) | {"level": one.level} for one in run.concerns]}
        for run in overview.runs
    ]
    print_json({"runs": runs, "totals": overview.totals})


def _print(overview: Overview, price: Money | None, most_nodes: int | None) -> None:
    out = console()
    out.print(styled(overview.headline(), "bold"))
    for run in overview.runs:
        for concern in run.concerns:
            advice = " ".join(filter(None, (concern.text, concern.remedy, concern.command)))
            out.print(styled(run.name, _STYLES[concern.level], f": {advice}"))
    has_jobs = any(run.job for run in overview.runs)
    header = ["run", "state", *["job"] * has_jobs, *tables.FIGURES]
    rows: list[list[str | Text]] = [
        [
            run.name,
            styled(run.state, _STYLES[run.level]),
            *[run.job] * has_jobs,
            *tables.figures(run),
        ]
        for run in overview.runs
    ]
    table = table_of(header, rows, pad_edge=False)
    table.columns[0].overflow = "fold"
    out.print("", table, sep="\n")
    if overview.totals.runs:
        out.print("", styled(tables.total_line(overview.totals, price), "bold"), sep="\n")
        print_rows(tables.cause_rows(overview.totals, price))
        print_rows(tables.node_rows(overview.totals, price, most_nodes))
