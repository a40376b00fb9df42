"""The sections about a run's history, which the dashboard and the HTML report share."""

from __future__ import annotations

from urllib.parse import urlencode

from unbroken.planner.ledger import CAUSES, Incident
from unbroken.planner.quantities import Money, duration
from unbroken.planner.summaries import cause_rows, cost_lines
from unbroken.web.charts import curve_chart, legend, percent, timeline_chart
from unbroken.web.markup import Child, Html, card, table, tag
from unbroken.web.view import History

RANGES = {None: "all", 10_000: "last 10k", 1000: "last 1k", 100: "last 100"}


def tile(label: str, value: str, note: Child, share: float | None = None) -> Html:
    """Return one headline figure, with a progress bar if `share` is given."""
    return tag("div", "tile", tag("h2", "", label), tag("b", "", value), None if share is None else bar(share), tag("p", "", note))


def bar(share: float, colour: str = "kept") -> Html:
    """Return a horizontal bar that is filled to `share`."""
    return tag("svg", "bar", tag("rect", colour, width=percent(min(1.0, share)), height="100%"), aria_hidden="true")


def ledger_tiles(history: History) -> list[Html]:
    """Return the ETTR, the failures and the cost."""
    ledger, cost = history.ledger, history.cost
    failed_s = sum(sum(failure.lost_s.values()) for failure in ledger.failures)
    tiles = [
        tile("ETTR", f"{ledger.ettr:.1%}", f"{duration(ledger.wall_s - ledger.productive_s)} lost of {duration(ledger.wall_s)}"),
        tile("Failures", f"{len(ledger.failures):,}", f"cost {duration(failed_s)}" if ledger.failures else "none so far"),
    ]
    if cost is None:
        hours = sum(ledger.device_hours.values())
        return [*tiles, tile("GPU-hours", f"{hours:,.0f}" if hours >= 100 else f"{hours:.2f}", "pass --price for the cost")]
    lost = Money(sum(cost.lost.values()), cost.currency)
    return [*tiles, tile("Spent", str(Money(cost.spent, cost.currency)), f"{lost} on lost time")]


def curve_section(history: History, metric: str | None = None, last_steps: int | None = None, *, is_live: bool = False) -> Html | None:
    """Return the chart of a metric, by default the first. On a live page it has links to the other metrics and ranges."""
    if not history.series:
        return None
    name = metric if metric in history.series else next(iter(history.series))
    curve = history.curve(name)

    def link(text: str, to_metric: str, to_range: int | None) -> Html:
        query = urlencode({"metric": to_metric} | ({"last": str(to_range)} if to_range else {}))
        return tag("a", "", text, href=f"?{query}", aria_current="true" if (to_metric, to_range) == (name, last_steps) else None)

    names = [link(other, other, last_steps) for other in history.series]
    ranges = [link(text, name, steps) for steps, text in RANGES.items() if (steps or 0) < history.ledger.step or steps == last_steps]
    keys = [("kept", name), *([("discarded", "rolled back")] if curve.discarded else [])]
    keys += [(f"dot {kind}", kind) for kind in sorted({incident.kind for incident in history.ledger.incidents})]
    return card(
        "curve",
        "Metrics" if is_live else name,
        curve_chart(name, curve, history.ledger.incidents, last_steps),
        legend(keys),
        aside=[tag("nav", "", names), tag("nav", "", ranges) if len(ranges) > 1 else None] if is_live else None,
        wide=True,
    )


def time_section(history: History) -> Html:
    """Return the timeline and the lost time by cause."""
    ledger, (header, *rows) = history.ledger, cause_rows(history.ledger, history.cost)
    longest_s = max(ledger.lost_s.values())
    cells = [
        [tag("span", "", tag("i", f"key {cause}"), cause, title=CAUSES[cause]), bar(ledger.lost_s[cause] / longest_s, cause), *figures]
        for cause, *figures, _ in rows
    ]
    lines = [*(cost_lines(history.cost) if history.cost else []), *ledger.notes]
    return card(
        "time",
        "Lost time",
        timeline_chart(ledger),
        table(["cause", "", *header[1:-1]], cells, numeric=range(2, 5)) if cells else None,
        tag("p", "", " ".join(lines)) if lines else None,
        aside=legend([("productive", f"productive, {duration(ledger.productive_s)}")]),
    )


def incident_section(history: History, most: int | None = None) -> Html:
    """Return the incidents, newest first."""
    incidents = history.ledger.incidents[::-1]
    rows = [
        [
            tag("span", "nowrap", one.time[5:19].replace("T", " "), title=one.time),
            [tag("i", f"key dot {one.kind}"), describe(one)],
            f"{one.step:,}",
            f"{max(0, one.step - one.resumed_step):,}",
            duration(sum(one.lost_s.values())),
        ]
        for one in incidents[:most]
    ]
    body = table(["time (UTC)", "what happened", "step", "redone", "lost"], rows, (2, 3, 4)) if rows else tag("p", "", "None so far.")
    aside = f"latest {len(rows)} of {len(incidents):,}; unbroken report lists all" if len(rows) < len(incidents) else None
    return card("incidents", "Incidents", body, aside=aside)


def describe(incident: Incident) -> str:
    """Name an incident's cause."""
    return incident.text if incident.kind == "failure" else f"{incident.kind}: {incident.text}"
