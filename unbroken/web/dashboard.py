"""The dashboard's page: whether to act, then the figures, the history, the nodes and the snapshots. Its size is bounded."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from statistics import median

from unbroken.health.network.links import Link
from unbroken.planner.formulas import HOUR_S
from unbroken.planner.quantities import Money, duration
from unbroken.planner.status import Status
from unbroken.planner.timeline import to_unix, to_utc
from unbroken.web.charts import legend
from unbroken.web.concerns import Concern, concerns_of
from unbroken.web.markup import Child, Html, card, document, table, tag
from unbroken.web.sections import curve_section, describe, incident_section, ledger_tiles, tile, time_section
from unbroken.web.view import NODE_STATES, Exposure, Node, View

MAX_ROWS = 10
MAX_CELLS = 4096

_HEADLINES = {"act": "Action needed", "watch": "Worth a look", "fine": "No action needed"}
_TIERS = {
    "memory": ("Memory", "a worker's failure"),
    "peer": ("Peer memory", "a node's loss"),
    "disk": ("Storage", "the whole job's loss"),
    "copy": ("Copy", "the storage's loss"),
}


def dashboard_page(view: View, now_s: float, metric: str | None = None, last_steps: int | None = None) -> str:
    """Render a view at the Unix time `now_s`, with the chart of `metric` over all steps or the last ones."""
    nodes, status, history = view.nodes(), view.status, view.history
    concerns = concerns_of(view, nodes, now_s)
    state = _state(view, concerns)
    top = [tag("h1", "", view.directory), tag("span", f"pill {state}", state), tag("p", "", _size(status), _age(view))]
    sections: list[Child] = [tag("header", "top wide", top, id="top"), _verdict(view, concerns, now_s)]
    if status is not None:
        tiles = [*_progress_tiles(view, status), *(ledger_tiles(history) if history else ())]
        sections.append(tag("section", "tiles wide", tiles, id="tiles"))
    if history is not None:
        sections += [curve_section(history, metric, last_steps, is_live=True), time_section(history), incident_section(history, MAX_ROWS)]
    if status is not None:
        sections += [_snapshot_section(view, status), _node_section(view, nodes), _link_section(nodes)]
    return document(f"{state} · {view.directory}", sections, is_live=True)


def _state(view: View, concerns: Sequence[Concern]) -> str:
    if view.status is None:
        return "waiting"
    if view.status.state == "stopped" and view.status.step == view.status.total_steps:
        return "finished"
    return "stalled" if any(concern.kind == "stalled" for concern in concerns) else view.status.state


def _size(status: Status | None) -> str:
    return f"{_count(status.ranks, 'rank')} on {_count(status.nodes, 'node')} · " if status and status.ranks else ""


def _age(view: View) -> str:
    return f"as of {to_utc(view.read_s)[11:19]} UTC"


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'s' * (number != 1)}"


def _verdict(view: View, concerns: Sequence[Concern], now_s: float) -> Html:
    if view.status is None and not concerns:
        text = "The folder holds no run yet. This page updates when one starts."
        return tag("section", "verdict wide", tag("h2", "", "Waiting for the run"), tag("p", "", text), id="verdict")
    level = concerns[0].level if concerns else "fine"
    items = [
        tag("li", one.level, tag("strong", "", one.text), " ", one.remedy, " ", tag("code", "", one.command) if one.command else None)
        for one in concerns
    ]
    body = [tag("h2", "", _HEADLINES[level]), tag("ul", "", items) if items else None, tag("p", "", _last_incident(view, now_s))]
    return tag("section", f"verdict wide {level}", body, id="verdict")


def _last_incident(view: View, now_s: float) -> str:
    if view.history is None:
        return "Reading the journal." if view.status and view.status.step else "No step has been recorded yet."
    if not (failures := view.history.ledger.failures):
        return "No failure has been recorded."
    last, price = failures[-1], view.price
    lost_s = sum(last.lost_s.values())
    billed_h = (lost_s - last.lost_s.get("queueing", 0.0)) * view.history.ledger.ranks / HOUR_S
    money = f" ({Money(price.amount * billed_h, price.currency)})" if price else ""
    resumed = f" The run resumed from step {last.resumed_step:,}." if last.step else ""
    ago = duration(max(0, now_s - to_unix(last.time)))
    return f"The last failure was {ago} ago ({describe(last)}) and cost {duration(lost_s)}{money}.{resumed}"


def _progress_tiles(view: View, status: Status) -> list[Html]:
    if view.history and view.history.ledger.step == status.step == 0 and view.last_step_s is None:  # the script records no steps
        return []
    total, pace = status.total_steps, f"{duration(view.step_s)} per step" if view.step_s else ""
    step = tile("Step", f"{status.step:,}", f"of {total:,}" if total else "pass --total-steps for an ETA", total and status.step / total)
    return [step, tile("ETA", "–" if status.eta_s is None else duration(status.eta_s), pace)]


def _node_section(view: View, nodes: Sequence[Node]) -> Html | None:
    if not nodes:
        return None
    worst = sorted(nodes, key=lambda node: (NODE_STATES.index(node.state), -(node.exposure.steps if node.exposure else 0)))
    counts = Counter(node.state for node in worst)
    listed = worst[: _listed(len(nodes), len(nodes) - counts["healthy"] - counts["unmonitored"])]
    rows = [[tag("span", "name", node.name), _badge(node.state), _reasons(node), _exposure(node.exposure)] for node in listed]
    grid = None
    if len(listed) < len(nodes):
        drawn = [node for node in (nodes if len(nodes) <= MAX_CELLS else worst[:MAX_CELLS]) if node.is_member]
        grid = tag("div", "cells", (tag("i", node.state, data_tip=_tip(node)) for node in drawn))
    checked = f"Checked {duration(max(0, view.read_s - view.health.checked_s))} ago. " if view.health else ""
    note = checked + ("The table lists the worst nodes. Point at a square for any other." if grid else "")
    keys = legend((state, f"{count:,} {state}") for state, count in counts.items())
    body = table(["node", "health", "reason", "if it is lost now"], rows)
    return card("nodes", "Nodes", grid, body, tag("p", "", note) if note else None, aside=keys, wide=True)


def _listed(total: int, unusual: int) -> int:
    """Return how many rows a table shows: all if they fit, or else the unusual ones and one for comparison."""
    return total if total <= MAX_ROWS else min(MAX_ROWS, unusual + 1)


def _badge(state: str) -> Html:
    return tag("span", "nowrap", tag("i", f"key dot {state}"), state)


def _reasons(node: Node) -> str:
    reasons = [f"{one.device}: {one.reason}" for one in node.reasons[:2]]
    reasons += [] if node.drain is None else [f"drain requested: {node.drain}"]
    reasons += ["its health monitor does not report"] if node.state == "silent" else []
    return "; ".join(reasons + ([] if node.is_member else ["no longer in the job"]))


def _exposure(exposure: Exposure | None) -> str:
    if exposure is None:
        return ""
    source = _TIERS[exposure.tier][0].lower() if exposure.tier else "the start"
    money = f" ({exposure.money})" if exposure.money else ""
    time = f", about {duration(exposure.seconds)}{money}" if exposure.seconds else ""
    return f"redo {_count(exposure.steps, 'step')} from {source}{time}"


def _tip(node: Node) -> str:
    loss = f"If lost now: {_exposure(node.exposure)}" if node.exposure else ""
    return "\n".join(filter(None, [f"{node.name}: {node.state}", _reasons(node), loss]))


def _snapshot_section(view: View, status: Status) -> Html | None:
    rows = []
    for tier, step in view.snapshots().items():
        behind = status.step - step
        seconds = f" ({duration(behind * view.step_s)})" if behind and view.step_s else ""
        rows.append([*_TIERS[tier], f"{step:,}", _count(behind, "step") + seconds])
    return card("snapshots", "Snapshots", table(["tier", "survives", "newest step", "at risk"], rows, (2, 3))) if rows else None


def _link_section(nodes: Sequence[Node]) -> Html | None:
    links = [(node.name, link) for node in nodes for link in node.links]
    if not links:
        return None
    links.sort(key=lambda pair: (not pair[1].is_degraded, pair[1].state == "ok", pair[1].bytes_per_s or 0))
    names = dict(enumerate(node.name for node in nodes if node.is_member))
    rows: list[list[Child]] = [
        [f"{names.get(link.peer, link.address)} → {name} ({link.interface})", _badge(link.state), *_figures([link])]
        for name, link in links[: _listed(len(links), sum(link.state != "ok" for _, link in links))]
    ]
    if len(rows) < len(links):
        rows.append([f"median of {len(links):,} links", "", *_figures([link for _, link in links])])
    keys = legend((state, f"{count:,} {state}") for state, count in Counter(link.state for _, link in links).items())
    return card("links", "Links", table(["worst first", "state", "rate", "latency", "loss"], rows, (2, 3, 4)), aside=keys, wide=True)


def _figures(links: Sequence[Link]) -> list[str]:
    figures = []
    for name, scale, unit in (("bytes_per_s", 8e-9, " Gb/s"), ("latency_s", 1e3, " ms"), ("loss", 100, "%")):
        values = [value for link in links if (value := getattr(link, name)) is not None]
        figures.append(f"{median(values) * scale:.3g}{unit}" if values else "–")
    return figures
