"""Self-contained HTML pages for a ledger and for a sweep. They contain no script and load nothing."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from html import escape

import numpy as np

from unbroken.planner.budget import Cost
from unbroken.planner.ledger import CAUSES, COLUMNS, Ledger
from unbroken.planner.quantities import Money, duration
from unbroken.planner.simulator import Simulation

Rows = list[list[str]]
"""A table whose first row is the header. The terminal shows the same tables."""

_LEFT, _TOP, _WIDTH, _HEIGHT = 56, 24, 864, 240
_COLOURS = ("#4e9a78", "#8c8c8c", "#4c78b8", "#8f3f97", "#d64541", "#ee8f2e", "#dcc02c", "#55bcd6", "#9c6b4e", "#e58fbb")
_STYLE = """
:root { color-scheme: light dark } body { font: 15px/1.5 system-ui, sans-serif; max-width: 960px; margin: 2rem auto; padding: 0 1rem }
h1 { overflow-wrap: anywhere } table { border-collapse: collapse; margin: 1.5rem 0; font-variant-numeric: tabular-nums }
th, td { padding: .2rem 1.2rem .2rem 0; text-align: left; border-bottom: 1px solid #8884 }
text { fill: currentColor; font-size: 12px } span { margin-right: 1rem; white-space: nowrap }
"""


def cause_rows(ledger: Ledger, cost: Cost | None) -> Rows:
    """Tabulate the lost time, largest cause first."""
    rows = [["lost to", "time", "share", *(["cost"] if cost else []), ""]]
    for cause, seconds in sorted(ledger.lost_s.items(), key=lambda item: -item[1]):
        money = [str(Money(cost.lost[cause], cost.currency))] if cost else []
        if seconds:
            rows.append([cause, duration(seconds), f"{seconds / ledger.wall_s:.1%}", *money, CAUSES[cause]])
    return rows


def incident_rows(ledger: Ledger) -> Rows:
    """Tabulate the incidents."""
    rows = [["time (UTC)", "step", "resumed", "outage", "lost", "incident"]]
    for one in ledger.incidents:
        times = map(duration, (one.outage_s, sum(one.lost_s.values())))
        rows.append([one.time[:19].replace("T", " "), str(one.step), str(one.resumed_step), *times, f"{one.kind}, {one.detail}"])
    return rows


def cost_lines(cost: Cost) -> list[str]:
    """Describe the spending and the forecast."""
    lines = [f"Spent {Money(cost.spent, cost.currency)}, of which {Money(sum(cost.lost.values()), cost.currency)} on lost time."]
    if cost.forecast is not None:
        lines.append(f"Forecast for the whole run: {Money(cost.forecast, cost.currency)}.")
    elif cost.budget is not None:
        lines.append("The length of the run is not recorded. Pass --total-steps for a forecast.")
    if cost.budget_ends_at_step is not None:
        lines.append(f"The budget lasts until step {cost.budget_ends_at_step:,}.")
    return [*lines, f"Warning: {cost.warning}"] if cost.warning else lines


def policy_label(results: Sequence[Simulation]) -> str:
    """Return the name of the results' policy, marked if it cannot be run for one of their jobs."""
    return results[0].policy + " (model only)" * any(result.model_only for result in results)


def sweep_rows(name: str, values: Sequence[str], results: Mapping[str, Sequence[Simulation]]) -> Rows:
    """Tabulate the ETTR of each policy at each value of the input `name`."""
    body = [[value, *(f"{series[index].ettr:.1%}" for series in results.values())] for index, value in enumerate(values)]
    return [[name, *map(policy_label, results.values())], *body]


def report_page(title: str, ledger: Ledger, cost: Cost | None) -> str:
    """Render a ledger, with a timeline that stacks the causes over the wall time."""
    tops = np.cumsum([ledger.timeline[name] for name in COLUMNS], axis=0)
    shapes, bins = [], tops.shape[1]
    for name, colour, top in reversed(list(zip(COLUMNS, _COLOURS, tops / np.maximum(tops[-1], 1e-12), strict=True))):
        outline = "".join(f"V{_y(share)}H{_x((index + 1) / bins)}" for index, share in enumerate(top))
        path = f'd="M{_x(0)},{_y(0)}{outline}V{_y(0)}Z" shape-rendering="crispEdges"'
        shapes.append(f'<path {path} fill="{colour}"><title>{name}</title></path>')
    for one in ledger.incidents:
        hint = escape(f"step {one.step}: {one.kind}, {one.detail}")
        shapes.append(
            f'<path d="M{_x(one.at_s / (ledger.wall_s or 1))},{_TOP - 3}l-5,-10h10z" fill="currentColor"><title>{hint}</title></path>'
        )
    chart = _chart("Share of the time by cause", shapes, {i / 4: duration(ledger.wall_s * i / 4) for i in range(5)}, 0, COLUMNS)
    lines = [f"{ledger.summary()}.", *(cost_lines(cost) if cost else []), *ledger.notes]
    return _page(title, lines, chart, cause_rows(ledger, cost), incident_rows(ledger))


def sweep_page(name: str, values: Sequence[str], results: Mapping[str, Sequence[Simulation]]) -> str:
    """Plot the ETTR of each policy over the values of the input `name`."""
    floor = min(0.96, math.floor(min(one.ci95[0] for series in results.values() for one in series) * 25) / 25)
    ticks = {(index + 0.5) / len(values): value for index, value in enumerate(values)}
    shapes = []
    for colour, series in zip(_COLOURS, results.values(), strict=False):
        points = []
        for tick, one in zip(ticks, series, strict=True):
            mean, low, high = (_y((ettr - floor) / (1 - floor)) for ettr in (one.ettr, *one.ci95))
            points.append(f"{_x(tick)},{mean}")
            shapes.append(f'<path d="M{_x(tick)},{low}V{high}" stroke="{colour}"/>')
            shapes.append(f'<circle cx="{_x(tick)}" cy="{mean}" r="4" fill="{colour}"><title>{one.ettr:.2%}</title></circle>')
        shapes.append(f'<polyline points="{" ".join(points)}" fill="none" stroke="{colour}" stroke-width="2"/>')
    chart = _chart(f"ETTR by {name}", shapes, ticks, floor, map(policy_label, results.values()))
    lines = ["These results are simulated, not measured. Bars show the 95% interval of the mean."]
    return _page(f"Simulated ETTR by {name}", lines, chart, sweep_rows(name, values, results))


def _x(share: float) -> str:
    return f"{_LEFT + share * _WIDTH:.1f}"


def _y(share: float) -> str:
    return f"{_TOP + (1 - share) * _HEIGHT:.1f}"


def _chart(label: str, shapes: Iterable[str], ticks: Mapping[float, str], floor: float, legend: Iterable[str]) -> str:
    axes = [f'<text x="{_x(at)}" y="{_y(0)}" dy="18" text-anchor="middle">{escape(text)}</text>' for at, text in ticks.items()]
    for share in (0, 0.25, 0.5, 0.75, 1):
        axes.append(f'<path d="M{_x(0)},{_y(share)}H{_x(1)}" stroke="#888" opacity=".3"/>')
        axes.append(f'<text x="{_LEFT - 8}" y="{_y(share)}" dy="4" text-anchor="end">{floor + share * (1 - floor):.0%}</text>')
    keys = " ".join(f'<span><b style="color:{colour}">■</b> {name}</span>' for colour, name in zip(_COLOURS, legend, strict=False))
    return f'<svg viewBox="0 0 960 290" role="img" aria-label="{escape(label)}">{"".join([*axes, *shapes])}</svg><p>{keys}</p>'


def _page(title: str, lines: Iterable[str], chart: str, *tables: Rows) -> str:
    def row(cells: Iterable[str], tag: str) -> str:
        return "<tr>" + "".join(f"<{tag}>{escape(cell)}</{tag}>" for cell in cells) + "</tr>"

    parts = [
        '<!doctype html><html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">',
        f"<title>{escape(title)}</title><style>{_STYLE}</style><h1>{escape(title)}</h1>",
        *(f"<p>{escape(line)}</p>" for line in lines),
        chart,
        *(f"<table>{row(header, 'th')}{''.join(row(cells, 'td') for cells in body)}</table>" for header, *body in tables if body),
    ]
    return "\n".join([*parts, "</html>\n"])
