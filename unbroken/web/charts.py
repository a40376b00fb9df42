"""SVG charts that are drawn in Python, for the HTML reports and the dashboard's timeline.

Positions are percentages, so a chart fits any width without a script and its text keeps its size.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike, NDArray

from unbroken.core.journal.spikes import SpikeRecord
from unbroken.planner.quantities import duration
from unbroken.reporting.ledger import COLUMNS, Incident, Ledger
from unbroken.web.markup import Child, Html, tag
from unbroken.web.series import Curve, Points, columns

_SIZE = 1000
"""The width and height of the coordinate system that is stretched over a plot."""
_COLUMNS = 400
_MAX_MARKERS = 100


@dataclass(frozen=True)
class Axis:
    """A linear range."""

    low: float
    high: float

    @classmethod
    def around(cls, values: NDArray[np.float64], margin: float = 0.0) -> Axis:
        """Return a range that has a width and contains the values."""
        low, high = float(values.min()), float(values.max())
        is_flat = high - low <= max(1e-300, 1e-9 * abs(high))
        pad = max(abs(high) * 0.05, 1e-9) if is_flat else (high - low) * margin
        return cls(low - pad, high + pad)

    def share(self, values: ArrayLike) -> NDArray[np.float64]:
        """Map the range to 0..1."""
        return (np.asarray(values, np.float64) - self.low) / (self.high - self.low)

    def ticks(self, most: int, *, whole: bool = False) -> dict[float, str]:
        """Return the labels of round values, by position from 0 to 1.

        They divide the axis into at most `most` parts. With `whole`, they are whole numbers.
        """
        power = 10.0 ** math.floor(math.log10((self.high - self.low) / most))
        gap = max(
            whole,
            next(
                power * factor
                for factor in (1, 2, 5, 10, 20)
                if self.high - self.low <= power * factor * most
            ),
        )
        values = [
            index * gap
            for index in range(math.ceil(self.low / gap), math.floor(self.high / gap) + 1)
        ]
        return {
            float(self.share(value)): _short(value) if whole else f"{value:.6g}" for value in values
        }


def plot(
    label: str,
    x_ticks: Mapping[float, str],
    y_ticks: Mapping[float, str],
    shapes: Child,
    marks: Child = None,
    *,
    kind: str = "",
) -> Html:
    """Return a chart.

    Args:
        label: The description for screen readers.
        x_ticks: Labels by position from 0 to 1, and `y_ticks` likewise.
        shapes: Elements whose coordinates come from `coordinates`. They are stretched over the
            plot.
        marks: Elements that keep their size. Their coordinates come from `percent`.
        kind: A class for the style sheet.
    """
    axes = [
        tag("text", "", text, x=percent(at), y="100%", dy=18, text_anchor="middle")
        for at, text in x_ticks.items()
    ]
    for at, text in y_ticks.items():
        y = percent(1 - at)
        axes += [
            tag("line", "grid", x1=0, x2="100%", y1=y, y2=y),
            tag("text", "", text, x=-8, y=y, dy=4, text_anchor="end"),
        ]
    stretched = tag("svg", "", shapes, viewBox=f"0 0 {_SIZE} {_SIZE}", preserveAspectRatio="none")
    return tag("figure", kind, tag("svg", "", axes, stretched, marks, role="img", aria_label=label))


def percent(share: ArrayLike) -> str:
    """Format a position for an element that is not stretched."""
    return f"{np.asarray(share).item():.2%}"


def coordinates(x: ArrayLike, y: ArrayLike) -> str:
    """Format positions from 0 to 1, with y upwards, as the points of a polyline or polygon."""
    across, down = np.asarray(x, np.float64) * _SIZE, (1 - np.asarray(y, np.float64)) * _SIZE
    return " ".join(f"{a:.1f},{b:.1f}" for a, b in zip(across.tolist(), down.tolist(), strict=True))


def marker(at: float, colour: str, hint: str, label: str = "", row: int = 0) -> Html:
    """Return a vertical line at a position from 0 to 1. Its head may show a short label.

    A `row` above 0 lowers the head, out of the way of its neighbours.
    """
    x = percent(min(1.0, max(0.0, at)))
    head = [
        tag("circle", cx=x, cy=18 * row - 9, r=8 if label else 4),
        tag("text", "", label, x=x, y=18 * row - 5, text_anchor="middle") if label else None,
    ]
    return tag(
        "g",
        f"marker {colour}",
        tag("title", "", hint),
        tag("line", x1=x, x2=x, y1=-6, y2="100%"),
        head,
    )


def legend(keys: Iterable[tuple[str, str]]) -> Html:
    """Return a legend of (colour class, text) pairs."""
    return tag(
        "div", "legend", (tag("span", "", tag("i", f"key {colour}"), text) for colour, text in keys)
    )


def curve_chart(
    name: str, curve: Curve, incidents: Sequence[Incident], spikes: Sequence[SpikeRecord] = ()
) -> Html | None:
    """Draw a metric over the steps, with its incidents and rolled-back stretches.

    Dense points become a median in a min-max band.
    """
    discarded = curve.discarded[-_MAX_MARKERS:]
    if not len(everything := np.concatenate([curve.kept, *discarded])):
        return None
    first, last = everything[:, 0].min(), everything[:, 0].max()
    x, y = Axis(first, max(last, first + 1)), Axis.around(everything[:, 1], 0.06)

    def line(colour: str, points: Points) -> Html:
        steps, _, middle, _ = columns(points, x.low, x.high, _COLUMNS)
        repeats = 2 if len(steps) == 1 else 1  # a round cap then draws a dot
        return tag(
            "polyline",
            colour,
            points=coordinates(x.share(steps.repeat(repeats)), y.share(middle.repeat(repeats))),
        )

    shapes = [line("discarded", part) for part in discarded]
    if len(curve.kept):
        steps, low, _, high = columns(curve.kept, x.low, x.high, _COLUMNS)
        band = coordinates(
            x.share(np.append(steps, steps[::-1])), y.share(np.append(high, low[::-1]))
        )
        shapes = [tag("polygon", "band", points=band), *shapes, line("kept", curve.kept)]
    marks = [
        _marker(float(x.share(one.step)), one)
        for one in incidents[-_MAX_MARKERS:]
        if one.step >= x.low - 1
    ]
    marks += [
        marker(float(x.share(one.step)), "spike", str(one))
        for one in spikes[-_MAX_MARKERS:]
        if one.step >= x.low
    ]
    return plot(f"{name} by step", x.ticks(5, whole=True), y.ticks(5), shapes, marks)


def timeline_chart(ledger: Ledger) -> Html:
    """Draw the share of each cause over the wall time, with the incidents."""
    tops = np.cumsum([ledger.timeline[name] for name in COLUMNS], axis=0)
    edges = np.repeat(np.linspace(0, 1, tops.shape[1] + 1), 2)
    shapes = []
    for name, top in reversed(list(zip(COLUMNS, tops / np.maximum(tops[-1], 1e-12), strict=True))):
        if any(ledger.timeline[name]):
            heights = np.round(np.concatenate([[0], np.repeat(top, 2), [0]]), 3)
            # A point between two of the same height adds nothing to the outline.
            is_corner = np.concatenate([[True], heights[:-2] != heights[2:], [True]])
            shapes.append(
                tag(
                    "polygon",
                    f"area {name}",
                    tag("title", "", name),
                    points=coordinates(edges[is_corner], heights[is_corner]),
                )
            )
    marks = [
        _marker(one.at_s / (ledger.wall_s or 1), one) for one in ledger.incidents[-_MAX_MARKERS:]
    ]
    ticks = {0.0: "start"} | {part / 3: duration(ledger.wall_s * part / 3) for part in (1, 2, 3)}
    return plot(
        "Share of the time by cause", ticks, {0: "0%", 1: "100%"}, shapes, marks, kind="timeline"
    )


def _marker(at: float, incident: Incident) -> Html:
    return marker(at, incident.kind, f"step {incident.step:,}: {incident.kind}, {incident.text}")


def _short(step: float) -> str:
    for unit, suffix in ((1e6, "M"), (1e3, "k")):
        if step >= unit and step % (unit / 10) == 0:
            return f"{step / unit:g}{suffix}"
    return f"{step:,.0f}"
