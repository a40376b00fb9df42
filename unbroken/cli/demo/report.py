"""Render report.html, a self-contained page that explains the demo's results to a new reader."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from unbroken.checkpoint.certificate.certify import Certificate
from unbroken.cli.demo.charts import PHASE_COLOURS, losses, phases
from unbroken.cli.demo.story import Curve, Episode, FaultCost, Recovery, Spread
from unbroken.planner.quantities import Money, duration
from unbroken.web.charts import legend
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
