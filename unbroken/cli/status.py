"""`unbroken status`: whether a run is alive, and how far it has come."""

from __future__ import annotations

import contextlib
import functools
import os
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import asdict, replace

from unbroken.cli import planning
from unbroken.cli.other_trainings import last_training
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
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.journal.spikes import SPIKES_FILE, RecentSpikes, SpikeRecord
from unbroken.core.ports import SystemClock
from unbroken.planner.quantities import duration

if TYPE_CHECKING:
    from unbroken.health.job.outlook import Outlook
    from unbroken.health.job.reports import JobHealth
    from unbroken.reporting.spending import Spending
    from unbroken.reporting.state import Status
    from unbroken.store.repository import Repository
    from unbroken.web.watcher import Watcher

SPIKES_SHOWN = 5

_IN_HEALTH_TABLE = ("node_failing", "node_repair", "node_suspect", "link")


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
    from unbroken.reporting.run_folders import find_runs
    from unbroken.store.logs.lease import RENEW_S
    from unbroken.web.watcher import Watcher

    folder, options = planning.watched(directory, lineage, price, budget, total_steps)
    options = replace(options, max_points=0)
    with contextlib.suppress(KeyboardInterrupt):
        if runs := find_runs(folder):
            from unbroken.cli import many_runs

            fleet = many_runs.fleet_of(folder, runs, options)
            many_runs.status(fleet, watch=watch, as_json=as_json)
            return
        clock = SystemClock()

        @functools.cache
        def watcher_of(directory: str) -> Watcher:
            return Watcher(directory, options, clock)

        def update(directory: str) -> Watcher:
            watcher = watcher_of(directory)
            watcher.update(with_history=price is not None)
            if price is None and watcher.needs_history():
                watcher.update()
            return watcher

        first = update(folder)
        _warn_of_copy(first.repository)
        while True:
            later = (
                _later_training(folder, first, update) if options.lineage == MAIN_LINEAGE else None
            )
            _show(later or first, _status_of(first).spending, clear=watch, as_json=as_json)
            if not watch:
                break
            clock.sleep(RENEW_S)
            update(folder)


def _later_training(
    folder: str, first: Watcher, update: Callable[[str], Watcher]
) -> Watcher | None:
    """Return the command's last training, if the one in `folder` has finished and that has not."""
    from unbroken.store.tiers.choose import is_object

    may_have_more = is_object(folder) or os.path.isdir(f"{folder.rstrip('/')}-2")
    if not (_status_of(first).finished and may_have_more):
        return None
    last = last_training(folder)
    if last == folder or _status_of(later := update(last)).finished:
        return None
    say(f"The training in {folder} has finished, so this is the status of {last}.")
    return later


def _status_of(watcher: Watcher) -> Status:
    assert watcher.view.status is not None, "an update without one raises"
    return watcher.view.status


def _warn_of_copy(repository: Repository | None) -> None:
    from unbroken.store.logs.register import TierRegister
    from unbroken.store.paths import writer_register
    from unbroken.store.tiers.choose import is_object, name_of

    if repository is None or not is_object(name_of(repository.tier)):
        return
    if not TierRegister(repository.tier, writer_register(repository.lineage)).read().version:
        say(
            "a copy in a bucket does not show whether the run is alive; give the run folder "
            "for that"
        )


def _show(watcher: Watcher, spending: Spending | None, *, clear: bool, as_json: bool) -> None:
    """Print one status. `spending` is the whole command's, which its first run stores."""
    from unbroken.cli.run_state import print_state, state_keys
    from unbroken.reporting.summaries import cost_lines
    from unbroken.store.tiers.choose import name_of

    view, repository = watcher.view, watcher.repository
    status = replace(_status_of(watcher), spending=spending)
    health, cost = view.health, view.history.cost if view.history else None
    outlook, spikes = None, []
    if repository is not None:
        folder = name_of(repository.tier)
        spikes = _recent_spikes(repository, folder)
        if health is not None:
            outlook = _outlook(repository, Path(folder), health, view.read_s)
    if as_json:
        more = {"health": health, "outlook": outlook, "cost": cost, "spikes": spikes}
        print_json(state_keys(view, status) | asdict(status) | {"finished": status.finished} | more)
        return
    out = console()
    if clear:
        out.clear()
    print_state(view, status, omitted=_IN_HEALTH_TABLE)
    if status.ranks or status.step:
        _print_progress(status)
    for spike in spikes[-SPIKES_SHOWN:]:
        out.print(styled("spike", "bold yellow", f" at {spike}"))
    if cost is not None:
        out.print("", *cost_lines(cost), sep="\n")
    if health is not None:
        _print_health(health, status.nodes, view.read_s)
    if outlook is not None:
        out.print(outlook.text)


def _recent_spikes(repository: Repository, folder: str) -> list[SpikeRecord]:
    from unbroken.health.files import job_directory, read_json

    run_id = repository.facts.run_id
    recent = read_json(job_directory(folder, repository.lineage) / SPIKES_FILE, RecentSpikes)
    return recent.spikes if recent is not None and recent.run_id == run_id else []


def _outlook(
    repository: Repository, folder: Path, health: JobHealth, now_s: float
) -> Outlook | None:
    from unbroken.core.order.scaling import BatchScaling
    from unbroken.health.drains import read_roster
    from unbroken.health.job.outlook import outlook

    return outlook(health, read_roster(folder, now_s), BatchScaling.of(repository.facts.options))


def _print_progress(status: Status) -> None:
    progress = []
    if status.steps_per_s:
        progress.append(f"{duration(1 / status.steps_per_s)} per step")
    if status.eta_s is not None:
        progress.append(f"ETA {duration(status.eta_s)}")
    if status.step_age_s is not None:
        progress.append(f"last step {duration(status.step_age_s)} ago")
    out = console()
    if progress:
        out.print(", ".join(progress))
    names = status.node_names or status.hosts
    out.print(
        f"ranks: {status.ranks}, nodes: {status.nodes}"
        + (f" ({', '.join(names)})" if names else "")
    )
    if status.job:
        out.print(f"job: {status.job}")
    rows = [["saved in", "newest step", "steps at risk"]]
    for name, tier in status.tiers.items():
        rows.append(
            [
                name,
                f"{tier.step:,}",
                f"{tier.at_risk_steps:,}"
                + (f" ({duration(tier.at_risk_s)})" if tier.at_risk_s else ""),
            ]
        )
    if "disk" not in status.tiers:
        rows.append(["disk", "none yet", f"{status.step:,}"])
    print_rows(rows)
    if status.wear is not None:
        out.print(f"Checkpoints write {status.wear}.")


def _print_health(health: JobHealth, num_nodes: int, now_s: float) -> None:
    out = console()
    states = Counter[str](verdict.state for verdict in health.nodes)
    # A node's first report may come just after node 0's review.
    states["not checked"] = num_nodes - max(len(health.ranks), len(health.nodes))
    counts = ", ".join(f"{count} {state}" for state, count in states.items() if count > 0)
    out.print(f"\nnode health: {counts} (checked {duration(max(0, now_s - health.checked_s))} ago)")
    for drain in health.drains:
        out.print(
            f"drain of {drain.node}, {duration(max(0, now_s - drain.time_s))} ago: {drain.reason}"
        )
    if health.silent:
        out.print(f"no health report from {', '.join(map(health.silent_name, health.silent))}")
    if health.unchecked:
        out.print(
            "not checked: "
            + ", ".join(
                f"{part} ({count} of {len(health.ranks)} nodes)"
                for part, count in health.unchecked.items()
            )
        )
    if ranks := health.rank_times.values():
        phases = {
            phase: median(getattr(times, f"{phase}_s") for times in ranks)
            for phase in ("compute", "collective", "loader")
        }
        out.print(
            "median rank: "
            + ", ".join(f"{phase} {duration(seconds)}" for phase, seconds in phases.items())
        )
    rows = [["node", "state", "where", "reason"]]
    for verdict in health.nodes:
        left = (
            f" ({duration(verdict.probation_until_s - now_s)} left)"
            if verdict.state == "probation"
            else ""
        )
        rows += [
            [verdict.node, verdict.state + left, finding.device, finding.reason]
            for finding in verdict.reasons[:3]
        ]
    print_rows(
        rows
        + [["unknown", fault.severity, fault.device, fault.reason] for fault in health.link_faults]
    )
