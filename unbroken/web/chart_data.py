"""The points of the dashboard's charts, which `server` sends to the page's script as JSON.

An answer's size depends on the width of a chart, not on the size of the run.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from unbroken.core.log import terminal_safe
from unbroken.health.job.reports import JobHealth
from unbroken.reporting.ledger import Incident
from unbroken.reporting.timeline import to_unix
from unbroken.web.sections import describe
from unbroken.web.series import Curve, Points, columns, within
from unbroken.web.telemetry import SHOWN, Telemetry
from unbroken.web.view import History

COLUMNS = 600
FIRST_CHARTS = 9
MAX_MARKS = 100
MAX_LINES = 32

Range = tuple[float, float]


class Line(Struct, frozen=True, omit_defaults=True):
    """One line of a chart.

    If the points are denser than the chart, `y` is their median, and `low` and `high` are their
    extremes.
    """

    name: str
    x: list[float]
    y: list[float]
    low: list[float] | None = None
    high: list[float] | None = None


class Chart(Struct, frozen=True):
    """One quantity.

    `discarded` has the stretches that were rolled back, and `labels` a text for each x of the first
    line.
    """

    name: str
    lines: list[Line]
    discarded: list[Line] = []
    labels: list[str] = []


class Mark(Struct, frozen=True):
    """An incident or a spike. On a time axis, its outage lasts from `x` to `until`."""

    x: float
    until: float
    kind: str
    text: str


class Panel(Struct, frozen=True):
    """Charts that share an x axis: "step", "time" in Unix seconds, or "rank".

    `more` counts the charts that were left out.
    """

    axis: str
    range: Range = (0, 1)
    charts: list[Chart] = []
    marks: list[Mark] = []
    more: int = 0
    note: str = ""


class MetricChoice(Struct, frozen=True, kw_only=True):
    """What a request asks to see: the metrics whose names contain `search`, with `first` on top.

    `zoom` overrides `last_steps`.
    """

    by_time: bool = False
    zoom: Range | None = None
    last_steps: int | None = None
    first: str | None = None
    search: str = ""
    limit: int | None = FIRST_CHARTS


def metric_panel(history: History, choice: MetricChoice) -> Panel:
    """Return the chosen metrics, with the incidents."""
    axis = "time" if choice.by_time else "step"
    names = [name for name in history.series if choice.search.casefold() in name.casefold()]
    names.sort(key=lambda name: name != choice.first)
    curves = {name: history.curve(name, by_time=choice.by_time) for name in names[: choice.limit]}
    if not curves:
        return Panel(axis, note="No metric has this text in its name.")
    low, high = choice.zoom or _extent(
        part for curve in curves.values() for part in (curve.kept, *curve.discarded)
    )
    if choice.last_steps and not choice.zoom:
        steps = history.ledger.step - choice.last_steps, history.ledger.step
        first, last = map(history.time_of if choice.by_time else float, steps)
        # A metric that is logged rarely may have no point this late.
        low, high = max(low, first), max(high, last)
    shown = low, max(high, low + 1)
    charts = [_metric_chart(name, curve, shown) for name, curve in curves.items()]
    marks = _marks(history.ledger.incidents, shown, by_time=choice.by_time) + _spike_marks(
        history, shown, by_time=choice.by_time
    )
    return Panel(axis, shown, charts, marks, more=len(names) - len(curves))


def overlay_panel(histories: Mapping[str, History], choice: MetricChoice) -> Panel:
    """Return the chosen metrics, with a line for each run.

    A run without the metric has an empty line, so that it keeps its colour.
    """
    axis = "time" if choice.by_time else "step"
    known = dict.fromkeys(name for history in histories.values() for name in history.series)
    names = sorted(
        (name for name in known if choice.search.casefold() in name.casefold()),
        key=lambda name: name != choice.first,
    )
    if not names:
        return Panel(axis, note="These runs have no such metric.")
    curves = {
        (name, run): history.curve(name, by_time=choice.by_time).kept
        if name in history.series
        else np.empty((0, 2))
        for name in names[: choice.limit]
        for run, history in histories.items()
    }
    shown = choice.zoom or _extent(curves.values())
    charts = [
        Chart(
            name,
            [
                _line(terminal_safe(run), curves[name, run], shown, COLUMNS // 2)
                for run in histories
            ],
        )
        for name in names[: choice.limit]
    ]
    # A chart with one line has no legend, so the note names its run.
    only = terminal_safe(next(iter(histories))) if len(histories) == 1 else ""
    return Panel(axis, shown, charts, more=len(names) - len(charts), note=only)


def device_panel(telemetry: Telemetry, incidents: Sequence[Incident], zoom: Range | None) -> Panel:
    """Return a node's readings over time, with one line for each device."""
    if not telemetry:
        return Panel("time", note="No readings of this node were found.")
    shown = zoom or _extent(points for devices in telemetry.values() for points in devices.values())
    charts = []
    for indicator, title in SHOWN.items():
        if devices := telemetry.get(indicator):
            lines = [
                _line(device, points, shown, COLUMNS // 3)
                for device, points in list(devices.items())[:MAX_LINES]
            ]
            charts.append(Chart(title, lines))
    return Panel("time", shown, charts, _marks(incidents, shown, by_time=True))


def rank_panel(health: JobHealth, zoom: Range | None) -> Panel:
    """Return each rank's recent time per step.

    Of the ranks that share a column, the slowest is shown.
    """
    rows = np.array(
        [
            (rank, one.compute_s, one.loader_s, one.collective_s)
            for rank, one in sorted(health.rank_times.items())
        ]
    )
    if not len(rows):
        return Panel("rank", note="No rank has reported its times yet.")
    shown = zoom or (float(rows[0, 0]) - 0.5, float(rows[-1, 0]) + 0.5)
    rows = within(rows, *shown)
    groups = np.array_split(rows, min(len(rows), COLUMNS))
    rows = np.array([group[np.argmax(group[:, 1] + group[:, 2])] for group in groups])
    ranks = rows[:, 0].tolist()
    lines = [
        Line(name, ranks, _rounded(rows[:, column]))
        for column, name in enumerate(("compute", "data", "collective"), 1)
    ]
    node_of = {rank: node for node, its_ranks in health.ranks.items() for rank in its_ranks}
    return Panel(
        "rank",
        shown,
        [Chart("time per step (s)", lines, labels=[node_of.get(int(rank), "") for rank in ranks])],
    )


def _metric_chart(name: str, curve: Curve, shown: Range) -> Chart:
    visible = [
        part for part in curve.discarded if part[0, 0] <= shown[1] and part[-1, 0] >= shown[0]
    ][-MAX_MARKS:]
    # The stretches of a crash loop cover the same steps.
    count = max(8, COLUMNS // max(1, len(visible)))
    return Chart(
        name,
        [_line(name, curve.kept, shown, COLUMNS)],
        [_line("recomputed", part, shown, count) for part in visible],
    )


def _line(name: str, points: Points, shown: Range, count: int) -> Line:
    x, low, middle, high = columns(points, *shown, count)
    if np.array_equal(low, high):
        return Line(name, x.tolist(), _rounded(middle))
    return Line(name, x.tolist(), _rounded(middle), _rounded(low), _rounded(high))


def _marks(incidents: Sequence[Incident], shown: Range, *, by_time: bool) -> list[Mark]:
    marks = []
    for incident in incidents:
        x = to_unix(incident.time) if by_time else incident.step
        until = x + incident.outage_s if by_time else x
        if x <= shown[1] and until >= shown[0]:
            marks.append(
                Mark(x, until, incident.kind, f"step {incident.step:,}: {describe(incident)}")
            )
    return marks[-MAX_MARKS:]


def _spike_marks(history: History, shown: Range, *, by_time: bool) -> list[Mark]:
    placed = [
        (history.time_of(spike.step) if by_time else spike.step, spike)
        for spike in history.ledger.spikes
    ]
    return [Mark(x, x, "spike", str(spike)) for x, spike in placed if shown[0] <= x <= shown[1]][
        -MAX_MARKS:
    ]


def _extent(parts: Iterable[Points]) -> Range:
    ends = [float(part[index, 0]) for part in parts if len(part) for index in (0, -1)] or [0.0]
    return min(ends), max(*ends, min(ends) + 1)


def _rounded(values: NDArray[np.float64]) -> list[float]:
    return [float(f"{value:.8g}") for value in values.tolist()]
