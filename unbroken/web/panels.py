"""The frames and controls of the interactive charts.

`static/panel.js` fills them with the answers of `chart_data`.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

from unbroken.health.job.reports import JobHealth, RankTimes
from unbroken.planner.quantities import duration
from unbroken.web.markup import Child, Html, card, choice, table, tag, void
from unbroken.web.view import History

RANGES = {"": "all", "10000": "last 10k", "1000": "last 1k", "100": "last 100"}
SLOWEST_RANKS = 6


def metric_section(history: History) -> Html | None:
    """Return the frame of the metrics' charts."""
    if not history.series:
        return None
    ranges = tag(
        "nav",
        "",
        (choice("last", steps, text) for steps, text in RANGES.items()),
        aria_label="range",
    )
    num_points = sum(map(len, history.series.values()))
    version = f"{len(history.ledger.incidents)}-{history.ledger.wall_s}-{num_points}"
    return _panel("curve", "Metrics", "metrics", version, [_metric_controls(), ranges], wide=True)


def overlay_section(version: str) -> Html:
    """Return the frame of the charts that have a line for each of several runs."""
    return _panel("curve", "Compare runs", "metrics", version, _metric_controls(), wide=True)


def _metric_controls() -> list[Html]:
    slider = void("input", type="range", min=0, max=0.99, step=0.01, value=0, data_key="smooth")
    return [
        void(
            "input",
            type="search",
            placeholder="Filter metrics",
            aria_label="Filter metrics",
            data_key="search",
        ),
        tag("label", "", "Smoothing", slider),
        tag("nav", "", choice("x", "", "steps"), choice("x", "time", "time"), aria_label="x axis"),
    ]


def device_section(health: JobHealth | None, default_node: str | None) -> Html | None:
    """Return the frame of one node's readings."""
    if health is None or default_node is None:
        return None
    field = void("input", type="search", placeholder=default_node, data_key="node")
    return _panel(
        "devices",
        "Devices",
        "devices",
        str(health.checked_s),
        tag("label", "", "Node", field),
        wide=True,
    )


def rank_sections(health: JobHealth | None) -> list[Html]:
    """Return the frame of the ranks' step times, and a table of the slowest ranks."""
    if health is None or not health.rank_times:
        return []
    node_of = {rank: node for node, ranks in health.ranks.items() for rank in ranks}
    slowest = sorted(
        health.rank_times.items(), key=lambda item: -item[1].compute_s - item[1].loader_s
    )[:SLOWEST_RANKS]
    rows: list[list[Child]] = [
        [
            f"{rank:,}",
            choice("node", node_of[rank], node_of[rank]) if rank in node_of else "",
            *_phases([times]),
        ]
        for rank, times in slowest
    ]
    if len(health.rank_times) > 2:
        rows.append(["median", "", *_phases(list(health.rank_times.values()))])
    listing = table(["rank", "node", "compute", "data", "collective"], rows, (2, 3, 4))
    chart = _panel("ranks", "Step time by rank", "ranks", str(health.checked_s), None, wide=False)
    return [chart, card("slowest", "Slowest ranks", listing, aside="median of recent steps")]


def _phases(ranks: Sequence[RankTimes]) -> list[str]:
    medians = (
        median(getattr(times, phase) for times in ranks)
        for phase in ("compute_s", "loader_s", "collective_s")
    )
    return [f"{seconds:.2f} s" if 1 <= seconds < 100 else duration(seconds) for seconds in medians]


def _panel(
    name: str, title: str, source: str, version: str, controls: Child, *, wide: bool
) -> Html:
    """The script asks `source` for new points whenever `version` changes."""
    reset = tag("button", "reset", "Reset zoom", hidden="")
    header = tag("header", "", tag("h2", "", title), tag("div", "controls", reset, controls))
    body = [
        tag("div", "charts"),
        tag("div", "legend"),
        tag("noscript", "", "The charts need JavaScript."),
    ]
    return tag(
        "section",
        "card wide" if wide else "card",
        header,
        body,
        id=name,
        data_panel=source,
        data_version=version,
    )
