"""The demo's charts of losses, restarts and recoveries, built from the dashboard's parts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
from msgspec import Struct

from unbroken.cli.demo.story import PHASES, POWER, Curve, Recovery, moment
from unbroken.core.faults import Struck
from unbroken.web.charts import Axis, coordinates, marker, percent, plot
from unbroken.web.markup import Child, Html, table, tag

PHASE_COLOURS = dict(zip(PHASES, ("detection", "restart", "snapshot", "restore", "evaluation", "recomputed", "startup"), strict=True))


class Scene(Struct, frozen=True, kw_only=True):
    """The chart data: both runs' curves, the injected faults in order, and the faulty run's checkpoints as (generation, step)."""

    total_steps: int
    reference: Sequence[Curve]
    attempts: Sequence[Curve]
    strikes: Sequence[Struck]
    checkpoints: Sequence[tuple[int, int]]
    condemned: Sequence[tuple[int, int]]


def numbered(strikes: Sequence[Struck]) -> list[tuple[int, Struck]]:
    """Number the faults to show. "stop" faults are omitted, because they only prepare the power failure."""
    return list(enumerate((struck for struck in strikes if struck.action != "stop"), start=1))


def strike_words(struck: Struck) -> str:
    """Return a short label for a fault."""
    if struck.action == "preempt":
        return "asked to end (SIGTERM)"
    return "power lost" if struck.at == POWER else f"rank {struck.rank} killed in {moment(struck.at)}"


def losses(scene: Scene) -> Html:
    """Draw the loss of both runs over the steps."""
    x = Axis(0, max(1, scene.total_steps))
    y = Axis.around(np.array([loss for curve in (*scene.reference, *scene.attempts) for loss in curve.losses] or [0.0]), 0.05)

    def line(colour: str, points: Mapping[int, float]) -> Html:
        return tag("polyline", colour, points=coordinates(x.share(list(points)), y.share(list(points.values()))))

    shapes = [line("reference", _points(curve, 0, curve.survives_to)) for curve in scene.reference]
    surviving: dict[int, float] = {}
    for curve in scene.attempts:
        surviving |= _points(curve, 0, curve.survives_to)
        if len(discarded := _points(curve, curve.survives_to, scene.total_steps)) > 1:
            shapes.append(line("discarded", discarded))
    marks = [
        marker(_position(struck) / x.high, "stop" if struck.action == "preempt" else "failure", strike_words(struck), str(number))
        for number, struck in numbered(scene.strikes)
    ]
    return plot("loss of both runs by step", x.ticks(8, whole=True), y.ticks(5), [shapes, line("kept", surviving)], marks)


def starts(scene: Scene) -> Html:
    """Tabulate the generations: the steps that count, those done again, the checkpoints, and what ended each."""
    ends, total = {struck.generation: (number, struck) for number, struck in numbered(scene.strikes)}, max(1, scene.total_steps)
    rows: list[list[Child]] = []
    for curve in scene.attempts:
        number, end = ends.get(curve.generation, (0, None))
        first, last = curve.first_step - 1, curve.first_step - 1 + len(curve.losses)
        kept = max(first, min(curve.survives_to, last))
        shapes = [_span("kept", first / total, kept / total), _span("discarded", kept / total, last / total)]
        if end is not None and end.at == POWER:
            shapes.append(_span("unrecorded", last / total, (end.step - 1) / total))
        for generation, step in scene.checkpoints:
            if generation == curve.generation:
                colour, what = ("failure", "damaged checkpoint") if (generation, step) in scene.condemned else ("fine", "checkpoint")
                shapes.append(tag("circle", colour, tag("title", "", f"{what}, step {step}"), cx=percent(step / total), cy=16, r=3))
        origin = "a fresh start" if curve.source == "fresh" else f"from step {first} in {curve.source}"
        words = f"generation {curve.generation}, {curve.world_size} ranks: {origin}"
        rows.append([words, tag("svg", "lane", shapes), f"{number}. {strike_words(end)}" if end else ""])
    return table(["start", f"steps 0 to {scene.total_steps}", "ended by"], rows)


def phases(recoveries: Sequence[Recovery]) -> Html:
    """Tabulate the seconds of each recovery's phases, beside a bar made of them."""
    longest_s = max((recovery.total_s for recovery in recoveries), default=1.0) or 1.0
    rows: list[list[Child]] = []
    for recovery in recoveries:
        seconds = [phase_s for _, phase_s in recovery.phases()]
        edges = (np.cumsum([0, *np.maximum(0, seconds)]) / longest_s).tolist()
        bar = tag("svg", "lane", map(_span, PHASE_COLOURS.values(), edges, edges[1:]))
        words = f"step {recovery.step}, from step {recovery.base_step} in {recovery.source}"
        rows.append([words, bar, *(f"{one:.3f}" for one in (*seconds, recovery.total_s))])
    header = ["fault", "", *(name.replace("_", " ") for name in PHASES), "total"]
    return table(header, rows, range(2, len(header)))


def _span(colour: str, start: float, end: float) -> Html | None:
    return tag("rect", colour, x=percent(start), width=percent(end - start), height=10) if end > start else None


def _position(struck: Struck) -> float:
    """Return a fault's position on the axis, where step s spans s-1..s: the end for a boundary fault, else the middle."""
    return struck.step if struck.at.startswith("capture.") or struck.action == "preempt" else struck.step - 0.5


def _points(curve: Curve, first: int, last: int) -> dict[int, float]:
    """Return the curve's losses for steps first..last, by step."""
    return {step: loss for step, loss in enumerate(curve.losses, curve.first_step) if first <= step <= last}
