"""Render the page that `unbroken dashboard` serves for one run.

It shows whether to act, then the figures, the snapshots, the history and the nodes. Its size is
bounded, however large the job is.
"""

from __future__ import annotations

from collections.abc import Sequence

from unbroken.core.readable.amounts import counted
from unbroken.planner.quantities import Money, duration
from unbroken.reporting.concerns import Concern
from unbroken.reporting.launch_log import launch_events
from unbroken.reporting.state import Status
from unbroken.reporting.timeline import to_unix, to_utc
from unbroken.web.concerns import concerns_of
from unbroken.web.markup import Child, Html, card, document, table, tag
from unbroken.web.node_sections import link_section, node_section, worst_first
from unbroken.web.panels import device_section, metric_section, rank_sections
from unbroken.web.sections import (
    MAX_ROWS,
    command_section,
    describe,
    incident_section,
    ledger_tiles,
    priced,
    tile,
    time_section,
)
from unbroken.web.view import TIERS, View

LATE_S, LATE_STEPS = 30.0, 5
"""The age of the last step is highlighted once it exceeds both."""

HEADLINES = {"act": "Action needed", "watch": "Worth a look", "fine": "No action needed"}


def dashboard_page(
    view: View, now_s: float, colour_by: str | None = None, *, has_overview: bool = False
) -> str:
    """Render a view at the Unix time `now_s`.

    `colour_by` names the reading by which the nodes are coloured.

    With `has_overview`, the page is two levels below that of its folder, and links to it.
    """
    nodes = view.nodes()
    status = view.status
    history = view.history
    concerns = concerns_of(view, nodes, now_s)
    state = view.state
    top = [
        tag("h1", "", view.directory),
        tag("span", f"pill {state}", state),
        tag("p", "", _size(status), f"as of {to_utc(view.read_s)[11:19]} UTC"),
    ]
    back = tag("a", "", "All runs", href="../../") if has_overview else None
    sections: list[Child] = [
        tag("header", "top wide", back, top, id="top"),
        verdict_section(view, concerns, _last_incident(view, concerns, now_s)),
    ]
    if status is not None:
        tiles = [*_progress_tiles(view, status), *(ledger_tiles(history) if history else ())]
        sections += [
            tag("section", "tiles wide", tiles, id="tiles"),
            _snapshot_section(view, status),
        ]
    if history is not None:
        sections += [
            metric_section(history),
            time_section(history),
            incident_section(view, MAX_ROWS),
            command_section(history, MAX_ROWS),
        ]
    elif launch_events(view.launches):
        sections.append(incident_section(view, MAX_ROWS))
    if status is not None:
        worst = next((node.name for node in worst_first(nodes)), None)
        sections += [
            node_section(view, nodes, colour_by),
            device_section(view.health, worst),
        ]
        sections += [*rank_sections(view.health), link_section(nodes)]
    return document(f"{state} · {view.directory}", sections, is_live=True)


def _size(status: Status | None) -> str:
    if status is None or not status.ranks:
        return ""
    job = f"{status.job} · " if status.job else ""
    return f"{job}{counted(status.ranks, 'rank')} on {counted(status.nodes, 'node')} · "


def verdict_section(view: View, concerns: Sequence[Concern], remark: str) -> Html:
    """Return the banner that says whether to act."""
    if view.status is None and not concerns:
        text = "The folder holds no run yet. This page updates when one starts."
        return tag(
            "section",
            "verdict wide",
            tag("h2", "", "Waiting for the run"),
            tag("p", "", text),
            id="verdict",
        )
    level = concerns[0].level if concerns else "fine"
    items = [
        tag(
            "li",
            one.level,
            tag("strong", "", one.text),
            " ",
            one.remedy,
            " ",
            tag("code", "", one.command) if one.command else None,
        )
        for one in concerns
    ]
    late = view.status and view.status.late
    busy = tag("p", "", late.text) if late and late.kind == "working" and not items else None
    body = [
        tag("h2", "", HEADLINES[level]),
        tag("ul", "", items) if items else None,
        busy,
        tag("p", "", remark),
    ]
    return tag("section", f"verdict wide {level}", body, id="verdict")


def _last_incident(view: View, concerns: Sequence[Concern], now_s: float) -> str:
    status = view.status
    if status is not None and status.phase == "starting":
        return f"The run is starting: {status.detail}."
    if status is not None and status.state == "dead":  # the ledger lacks what has ended the job
        return ""
    if view.history is None:
        return (
            "Reading the journal."
            if view.status and view.status.step
            else "No step has been recorded yet."
        )
    if not (failures := view.history.ledger.failures):
        return "No failure has been recorded."
    last, price = failures[-1], view.price
    if last.is_final:
        return f"The last failure was {duration(max(0, now_s - to_unix(last.time)))} ago."
    lost_s = sum(last.lost_s.values())
    money = priced(Money(price.amount * last.device_hours, price.currency), price) if price else ""
    resumed = f" The run resumed from step {last.resumed_step:,}." if last.step else ""
    ago = duration(max(0, now_s - to_unix(last.time)))
    stated_by = "corruption" if last.kind == "rollback" else "crash_loop"
    what = "" if any(concern.kind == stated_by for concern in concerns) else f" ({describe(last)})"
    return f"The last failure was {ago} ago{what} and cost {duration(lost_s)}{money}.{resumed}"


def _progress_tiles(view: View, status: Status) -> list[Html]:
    # The script records no steps.
    if view.history and view.history.ledger.step == status.step == 0 and view.last_step_s is None:
        return []
    total = status.total_steps
    step = tile(
        "Step", f"{status.step:,}", f"of {total:,}" if total else "", total and status.step / total
    )
    if not view.is_live:
        return [step, _age_tile(view)]
    if status.eta_s is None:
        return [step, _age_tile(view), tile("ETA", "–", "" if total else "needs --total-steps")]
    return [
        step,
        _age_tile(view),
        tile(
            "ETA",
            duration(status.eta_s),
            f"{to_utc(view.read_s + status.eta_s)[:16].replace('T', ' ')} UTC",
        ),
    ]


def _age_tile(view: View) -> Html:
    pace = f"{duration(view.step_s)} per step" if view.step_s else ""
    if view.stepped_s is not None:
        age_s = max(0, view.read_s - view.stepped_s)
        is_late = view.is_live and age_s > max(LATE_S, LATE_STEPS * (view.step_s or 0))
        return tile("Last step", _ago(age_s), pace, colour="watch" if is_late else "")
    if view.history and view.last_step_s is None:
        ledger = view.history.ledger
        return tile(
            "Last record",
            _ago(view.read_s - to_unix(ledger.started) - ledger.wall_s),
            "steps are not recorded",
        )
    return tile("Last step", "–", "none yet" if view.history else "")


def _ago(seconds: float) -> str:
    """Below two minutes, use whole seconds. The age is not known more exactly."""
    return f"{max(0, seconds):.0f} s ago" if seconds < 120 else f"{duration(seconds)} ago"


def _snapshot_section(view: View, status: Status) -> Html | None:
    rows = []
    for tier, step in view.snapshots().items():
        behind = status.step - step
        seconds = f" ({duration(behind * view.step_s)})" if behind and view.step_s else ""
        rows.append([*TIERS[tier], f"{step:,}", counted(behind, "step") + seconds])
    return (
        card(
            "snapshots",
            "Snapshots",
            table(["tier", "survives", "newest step", "at risk"], rows, (2, 3)),
            wide=True,
        )
        if rows
        else None
    )
