"""What `status` and `report` do with one run: show its `View` in the terminal or as JSON."""

from __future__ import annotations

import functools
import os
from collections import Counter
from collections.abc import Callable, Collection
from pathlib import Path
from statistics import median
from typing import Any

from msgspec.structs import asdict, replace

from unbroken.cli.other_trainings import last_training
from unbroken.cli.output import console, print_json, print_rows, say, styled
from unbroken.cli.progress import showing_progress
from unbroken.core.errors import NoCheckpoint
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.journal.spikes import SPIKES_FILE, RecentSpikes, SpikeRecord
from unbroken.core.order.scaling import BatchScaling
from unbroken.core.ports import SystemClock
from unbroken.core.readable.amounts import counted
from unbroken.health.drains import read_roster
from unbroken.health.files import job_directory, read_json
from unbroken.health.job.outlook import Outlook, outlook
from unbroken.health.job.reports import JobHealth
from unbroken.planner.quantities import duration
from unbroken.reporting import summaries
from unbroken.reporting.concerns import Concern
from unbroken.reporting.spending import Spending
from unbroken.reporting.state import Status
from unbroken.store.logs.lease import RENEW_S
from unbroken.store.logs.register import TierRegister
from unbroken.store.paths import writer_register
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import is_object, name_of
from unbroken.web.concerns import concerns_of
from unbroken.web.view import View
from unbroken.web.watcher import Options, Watcher

SPIKES_SHOWN = 5
_IN_HEALTH_TABLE = ("node_failing", "node_repair", "node_suspect", "link")
"""The concerns that `status` leaves to its table of the nodes' health."""
_STYLES = {"act": "bold red", "watch": "bold yellow"}
_IN_FIRST_LINE = ("dead", "outage", "node_missing", "recovering", "stopped", "suspended")


def show_status(folder: str, options: Options, *, watch: bool, as_json: bool) -> None:
    """Print the run's present state. With `watch`, print it again and again."""
    clock = SystemClock()
    watcher_of = functools.cache(lambda directory: Watcher(directory, options, clock))

    def update(directory: str) -> Watcher:
        watcher = watcher_of(directory)
        watcher.update(with_history=options.price is not None)
        if options.price is None and watcher.needs_history():
            watcher.update()
        return watcher

    first = update(folder)
    _warn_of_copy(first.repository)
    while True:
        later = _later_training(folder, first, update) if options.lineage == MAIN_LINEAGE else None
        _show(later or first, _status_of(first).spending, clear=watch, as_json=as_json)
        if not watch:
            break
        clock.sleep(RENEW_S)
        update(folder)


def show_report(folder: str, options: Options, html: Path | None, *, as_json: bool) -> None:
    """Print where the run's time has gone, from all its journals."""
    with showing_progress("Reading the journal", as_json):
        view = Watcher(folder, options, SystemClock()).update()
    status, history = view.status, view.history
    if status is None or not (history or view.launches):
        problem = f"{folder}: No training is recorded here yet."
        raise NoCheckpoint(" ".join([problem, *view.unreadable_journals]))
    if html is not None:
        from unbroken.web.reports import report_page

        html.write_text(report_page(view), encoding="utf-8")
        say(f"wrote {html}")
    if as_json:
        keys = asdict(history.ledger) | {"cost": history.cost} if history else {}
        keys.pop("timeline", None)
        print_json(keys | _state_keys(view, status))
    else:
        _print_report(view, status)


def _state_keys(view: View, status: Status) -> dict[str, Any]:
    """Return the keys that the JSON of both commands has."""
    concerns = [asdict(one) | {"level": one.level} for one in _concerns(view)]
    keys = {"state": status.state, "phase": status.phase}
    return keys | {"concerns": concerns, "launches": view.launches}


def _print_state(view: View, status: Status, *, omitted: Collection[str] = ()) -> None:
    """Print the state in one line, and the concerns except for the kinds in `omitted`."""
    out, concerns = console(), _concerns(view)
    style = _STYLES[concerns[0].level] if concerns else "bold green"
    out.print(styled(view.state, style, f": {_answer(status)}"))
    for concern in concerns:
        style = _STYLES[concern.level]
        advice = " ".join(filter(None, (concern.remedy, concern.command)))
        if concern.kind in omitted or status.phase == "unprotected":
            continue
        if concern.kind == "evicted":  # a terminal has room for each part's reason
            for move in status.excluded:
                out.print(styled(move.standing, style, f": {move.reason}"))
        elif concern.kind not in _IN_FIRST_LINE or status.gave_up is not None:
            out.print(styled(concern.text, style, f" {advice}".rstrip()))
        elif advice:
            out.print(styled(advice, style))
    if status.gave_up and status.gave_up.cause and status.gave_up.cause.message:
        out.print(styled("The whole error:", "bold", f" {status.gave_up.cause.message}"))
    elif status.phase == "failed" and view.launches and view.launches[-1].output:
        out.print(styled("The last lines:", "bold", f"\n{view.launches[-1].output}"))
    if status.late is not None and status.late.kind == "working":
        out.print(styled(status.late.text, "bold"))


def _concerns(view: View) -> list[Concern]:
    return concerns_of(view, view.nodes(), view.read_s)


def _answer(status: Status) -> str:
    step = f"step {status.step:,}" + (f" of {status.total_steps:,}" if status.total_steps else "")
    if status.generation is None and not status.step:
        return f"{status.text.rstrip('.')}."
    if status.phase != "running":
        return f"{status.text.rstrip('.')}. The job is at {step}."
    restarts = f", after {counted(status.restarts, 'restart')}" if status.restarts else ""
    if (tier := status.nearest_tier) is None:
        return f"the job is at {step}{restarts}, and nothing is saved yet."
    work = counted(tier.at_risk_steps, "step")
    return f"the job is at {step}{restarts}. A failed worker would cost up to {work}."


def _later_training(
    folder: str, first: Watcher, update: Callable[[str], Watcher]
) -> Watcher | None:
    """Return the command's last training, if the one in `folder` has finished and that has not."""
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
    if repository is None or not is_object(name_of(repository.tier)):
        return
    if not TierRegister(repository.tier, writer_register(repository.lineage)).read().version:
        say(
            "a copy in a bucket does not show whether the run is alive; give the run folder "
            "for that"
        )


def _show(watcher: Watcher, spending: Spending | None, *, clear: bool, as_json: bool) -> None:
    """Print one status. `spending` is the whole command's, which its first run stores."""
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
        print_json(
            _state_keys(view, status) | asdict(status) | {"finished": status.finished} | more
        )
        return
    out = console()
    if clear:
        out.clear()
    _print_state(view, status, omitted=_IN_HEALTH_TABLE)
    if status.ranks or status.step:
        _print_progress(status)
    for spike in spikes[-SPIKES_SHOWN:]:
        out.print(styled("spike", "bold yellow", f" at {spike}"))
    if cost is not None:
        out.print("", *summaries.cost_lines(cost), sep="\n")
    if health is not None:
        _print_health(health, status.nodes, view.read_s)
    if outlook is not None:
        out.print(outlook.text)


def _recent_spikes(repository: Repository, folder: str) -> list[SpikeRecord]:
    run_id = repository.facts.run_id
    recent = read_json(job_directory(folder, repository.lineage) / SPIKES_FILE, RecentSpikes)
    return recent.spikes if recent is not None and recent.run_id == run_id else []


def _outlook(
    repository: Repository, folder: Path, health: JobHealth, now_s: float
) -> Outlook | None:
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


def _print_report(view: View, status: Status) -> None:
    out, history = console(), view.history
    if history is None:
        _print_state(view, status)
        print_rows(summaries.incident_rows(None, None, view.launches))
        return
    ledger, cost = history.ledger, history.cost
    out.print(styled(ledger.summary(), "bold"))
    for line in summaries.pause_lines(ledger):
        out.print(line)
    _print_state(view, status, omitted=("corruption",))  # the notes describe that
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
