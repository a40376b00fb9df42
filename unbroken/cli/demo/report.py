"""Render report.html, a self-contained page that explains the demo's results to a new reader."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence

import numpy as np
from msgspec import Struct

from unbroken.checkpoint.certificate.certify import Certificate
from unbroken.cli.demo.story import PHASES, Curve, Episode, FaultCost, Recovery, Spread
from unbroken.planner.quantities import Money, duration
from unbroken.web.charts import Axis, coordinates, legend, marker, percent, plot
from unbroken.web.markup import Child, Html, card, document, table, tag
from unbroken.web.sections import time_section
from unbroken.web.view import History

PRICE = Money(2.5, "$")
"""An assumed price for one node and hour."""

PHASE_WORDS = {
    "detect": "until the death is seen (after the power loss: until the job is started again)",
    "respawn": "new workers start",
    "rendezvous": "the workers build the model, meet and find their agents",
    "rollback": "the state is chosen, loaded, verified, and compared between the ranks",
    "align": "the data is brought into place",
    "compensate": "steps between the loaded state and the failed one are recomputed",
    "first_step": "the failed step, now applied by all ranks",
}

LABEL_SHARE = 0.065
"""The share of a chart's width that a label takes on a phone."""

PHASE_COLOURS = dict(
    zip(
        PHASES,
        ("detection", "restart", "snapshot", "restore", "evaluation", "recomputed", "startup"),
        strict=True,
    )
)


class Pages(Struct, frozen=True, kw_only=True):
    """The contents of the report."""

    seed: int
    reference: Sequence[Curve]
    attempts: Sequence[Curve]
    episodes: Sequence[Episode]
    faults: Sequence[FaultCost]
    recoveries: Sequence[Recovery]
    capture_s: Spread
    stall_s: Spread
    certificate: Certificate
    history: History


def claims(certificate: Certificate) -> dict[str, bool | None]:
    """Return the certificate's main claims, and whether each holds.

    None means that it was not checked.
    """
    return {
        f"All {certificate.steps} losses are bit-identical.": certificate.losses_equal,
        "The weights and the optimizer state are bit-identical.": certificate.state_root_equal,
        "Every sample was used exactly once.": certificate.samples_exactly_once,
    }


def render(pages: Pages) -> str:
    """Return the page as HTML text."""
    certificate = pages.certificate
    verdict = (
        "Seven faults, and the same bits as without them"
        if certificate.certified
        else "The two runs are not shown to be equal"
    )
    intro = (
        f"A small GPT trained for {certificate.steps} steps on {certificate.world_sizes[0]} "
        "nodes, which were simulated on one machine. Its script is plain PyTorch, and was attached "
        "with --loops. The reference is the same script under torchrun, without unbroken and "
        f"without faults. Costs assume {PRICE} per node-hour."
    )
    return document(
        f"unbroken: demo, seed {pages.seed}",
        tag(
            "section",
            f"verdict wide {'fine' if certificate.certified else 'act'}",
            tag("h2", "", verdict),
            tag("p", "", intro),
        ),
        _section(
            "Loss (nats per byte)",
            "The thin line lies within the thick one at every step.",
            losses(pages.reference, pages.attempts, pages.episodes),
            legend(
                [
                    ("reference", "plain torchrun"),
                    ("kept", "attached, under faults"),
                    ("discarded", "computed twice"),
                ]
            ),
        ),
        _faults(pages),
        _section(
            "Certificate",
            "It adds a comparison of interrupted-output.txt with plain-output.txt to the result of "
            "“unbroken certify interrupted”. All are in the folder of this page.",
            _certificate(certificate),
        ),
        tag("div", "wide", time_section(pages.history)),
        _recoveries(pages),
    )


def _faults(pages: Pages) -> Html:
    rows: list[list[Child]] = [
        [
            tag("span", "name", f"{number}. {fault.title}"),
            " ".join(episode.lines),
            str(fault.steps_redone),
            duration(fault.lost_s),
        ]
        for number, (episode, fault) in enumerate(zip(pages.episodes, pages.faults, strict=True), 1)
    ]
    return _section(
        "Faults",
        "The training script has no code for them.",
        table(["", "what happened", "recomputed", "lost"], rows, (2, 3)),
    )


def _section(title: str, text: str, *parts: Child) -> Html:
    return card(title.split(maxsplit=1)[0].lower(), title, parts, aside=text, wide=True)


def _recoveries(pages: Pages) -> Html:
    capture, stall = pages.capture_s, pages.stall_s
    cost = (
        f"Saving in between: {capture.n} snapshots, each copied to memory in "
        f"{capture.median * 1000:.0f} ms (median; at most {capture.max * 1000:.0f}); training "
        f"waited {stall.median * 1000:.0f} ms for each (at most {stall.max * 1000:.0f}). Writing "
        "them to disk overlaps with training."
    )
    keys = legend(
        (PHASE_COLOURS[name], f"{name.replace('_', ' ')}: {text}")
        for name, text in PHASE_WORDS.items()
    )
    text = "From each kill until the failed step is applied by all ranks, in seconds."
    return _section("Recoveries", text, phases(pages.recoveries), keys, tag("p", "", cost))


def _certificate(certificate: Certificate) -> Html:
    def word(value: object) -> Child:
        if isinstance(value, bool):
            return tag("span", "pill fine", "yes") if value else tag("span", "pill act", "no")
        if isinstance(value, list):
            return [tag("div", "", str(one)) for one in value] or "none"
        return "not checked" if value is None else str(value)

    rows = (
        ("Certified", certificate.certified),
        (
            "Grade",
            "exact: equal to the reference, bit for bit"
            if certificate.grade == "exact"
            else certificate.grade,
        ),
        *((text.rstrip("."), holds) for text, holds in claims(certificate).items()),
        ("Every repeated step gave the same bits twice", certificate.superseded_equal),
        ("Silent corruption found", [str(corruption) for corruption in certificate.corruptions]),
        ("Damage found", [f"step {c.step}: {c.reason}" for c in certificate.condemned]),
        ("Limits of the claim", certificate.differences),
        ("Problems", certificate.problems),
        ("Checkpoints kept", certificate.num_checkpoints),
    )
    root = [
        f"Hash of the whole state at step {certificate.final_step}",
        tag("code", "", certificate.final_root),
    ]
    return table(["claim", "result"], [*([name, word(value)] for name, value in rows), root])


def losses(
    reference: Sequence[Curve], attempts: Sequence[Curve], episodes: Sequence[Episode]
) -> Html:
    """Draw the loss of both runs over the steps, with the numbered faults."""
    last = max(curve.first_step + len(curve.losses) - 1 for curve in reference)
    x = Axis(0, last)
    y = Axis.around(
        np.array([loss for curve in (*reference, *attempts) for loss in curve.losses]), 0.05
    )

    def line(colour: str, points: Mapping[int, float]) -> Html:
        return tag(
            "polyline",
            colour,
            points=coordinates(x.share(list(points)), y.share(list(points.values()))),
        )

    shapes = [line("reference", _points(curve, 0, curve.survives_to)) for curve in reference]
    surviving: dict[int, float] = {}
    for curve in attempts:
        surviving |= _points(curve, 0, curve.survives_to)
        if len(discarded := _points(curve, curve.survives_to, last)) > 1:
            shapes.append(line("discarded", discarded))
    marks = []
    ends: dict[int, float] = {}  # where each row of labels is free again
    for number, one in enumerate(episodes, 1):
        at = one.step / last
        row = next(row for row in itertools.count() if ends.get(row, 0.0) <= at)
        ends[row] = at + LABEL_SHARE
        marks.append(marker(at, "failure", one.title, str(number), row))
    return plot(
        "loss of both runs by step",
        x.ticks(8, whole=True),
        y.ticks(5),
        [shapes, line("kept", surviving)],
        marks,
    )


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
    return (
        tag("rect", colour, x=percent(start), width=percent(end - start), height=10)
        if end > start
        else None
    )


def _points(curve: Curve, first: int, last: int) -> dict[int, float]:
    """Return the curve's losses for steps first..last, by step."""
    return {
        step: loss
        for step, loss in enumerate(curve.losses, curve.first_step)
        if first <= step <= last
    }
