"""Render report.html, a self-contained page that explains the demo's results to a new reader."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from unbroken.checkpoint.certificate.certify import Certificate
from unbroken.cli.demo.charts import PHASE_COLOURS, Scene, losses, numbered, phases, starts, strike_words
from unbroken.cli.demo.story import POWER, Recovery, Spread
from unbroken.core.faults import Struck
from unbroken.web.charts import legend
from unbroken.web.markup import Child, Html, card, document, table, tag

PHASE_WORDS = {
    "detect": "until the death is seen (after the power loss: until the job is started again)",
    "respawn": "new processes start Python, import torch and build the model",
    "rendezvous": "the ranks meet again and find the agent",
    "rollback": "the state is chosen, loaded, verified, and compared between the ranks",
    "align": "the data and the memory for snapshots are brought into place",
    "compensate": "steps between the loaded state and the failed one are recomputed",
    "first_step": "the failed step, now applied by all ranks",
}


class Pages(Struct, frozen=True, kw_only=True):
    """The contents of the report."""

    seed: int
    scene: Scene
    recoveries: Sequence[Recovery]
    capture_s: Spread
    stall_s: Spread
    certificate: Certificate


def render(pages: Pages) -> str:
    """Return the page as HTML text."""
    certified = pages.certificate.certified
    verdict = "The run under faults ended in the same bits" if certified else "The proof failed: the two runs are not shown to be equal"
    return document(
        f"unbroken: demo, seed {pages.seed}",
        tag("section", f"verdict wide {'fine' if certified else 'act'}", tag("h2", "", verdict), _introduction(pages)),
        _section(
            "Loss (nats per byte)",
            "Both runs at every step. The thin line lies within the thick one, and the certificate below compares every bit.",
            losses(pages.scene),
            legend([("reference", "undisturbed reference"), ("kept", "under faults"), ("discarded", "computed twice, first attempt")]),
        ),
        _section(
            "Starts",
            "Each restart resumes from the newest complete state: in the memory of an agent that "
            "outlives the ranks, or on disk. Steps beyond that state are lost and done again by the next start.",
            starts(pages.scene),
            legend(
                [
                    ("kept", "steps that count"),
                    ("discarded", "lost, done again"),
                    ("unrecorded", "lost without a record (memory was gone)"),
                    ("dot fine", "checkpoint on disk"),
                    ("dot failure", "checkpoint found damaged"),
                ]
            ),
        ),
        _recoveries(pages),
        _section(
            "Certificate",
            "Recomputed from the stored bytes of both runs. To repeat it, run "
            "“unbroken certify interrupted --against reference” in the folder of this page.",
            _certificate(pages.certificate),
        ),
    )


def _introduction(pages: Pages) -> Child:
    """Render the introduction and the numbered list of faults."""
    scene = pages.scene
    first = scene.attempts[0].world_size if scene.attempts else 0
    intro = (
        f"A small language model was trained twice for {scene.total_steps} steps from the same seed ({pages.seed}), on {first} processes "
        "(ranks). The reference ran undisturbed. The other run got these faults; its training script knows nothing of it:"
    )
    items = [tag("li", "", f"step {struck.step}: {_describe(struck, pages)}") for _, struck in numbered(scene.strikes)]
    sizes = " → ".join(str(curve.world_size) for curve in scene.attempts)
    rest = (
        f"In all, {sum(r.kills for r in pages.recoveries)} processes were killed; {pages.certificate.steps_lost_total} steps of which a "
        f"record was left were done again; the number of ranks was {sizes}."
    )
    return [tag("p", "", intro), tag("ol", "", items), tag("p", "", rest)]


def _describe(struck: Struck, pages: Pages) -> str:
    words = strike_words(struck)
    if struck.action == "preempt":
        after = next((c.world_size for c in pages.scene.attempts if c.generation == struck.generation + 1), 0)
        return f"{words}; the step was finished and saved, then the job was started again on {after} ranks"
    if struck.at == POWER:
        return f"{words}: launcher, ranks and agent killed at once, right after a byte of the newest checkpoint had been changed on disk"
    return words


def _section(title: str, text: str, *parts: Child) -> Html:
    return card(title.split(maxsplit=1)[0].lower(), title, parts, aside=text, wide=True)


def _recoveries(pages: Pages) -> Html:
    capture, stall = pages.capture_s, pages.stall_s
    cost = (
        f"Saving in between: {capture.n} snapshots, each copied to memory in {capture.median * 1000:.0f} ms (median; at most "
        f"{capture.max * 1000:.0f}); training waited {stall.median * 1000:.0f} ms for each (at most {stall.max * 1000:.0f}). Writing them "
        "to disk overlaps with training."
    )
    keys = legend((PHASE_COLOURS[name], f"{name.replace('_', ' ')}: {text}") for name, text in PHASE_WORDS.items())
    text = "From the fault until the failed step is applied by all ranks, in seconds."
    return _section("Recoveries", text, phases(pages.recoveries), keys, tag("p", "", cost))


def _certificate(certificate: Certificate) -> Html:
    def word(value: object) -> Child:
        if isinstance(value, bool):
            return tag("span", "pill fine", "yes") if value else tag("span", "pill act", "no")
        if isinstance(value, list):
            return [tag("div", "", str(one)) for one in value] or "none"
        return "not checked" if value is None else str(value)

    rows = (
        ("certified", certificate.certified),
        ("grade", "exact: equal to the reference, bit for bit" if certificate.grade == "exact" else certificate.grade),
        (f"the loss of each of {certificate.steps} steps has the reference's bits", certificate.losses_equal),
        ("wherever both runs made a checkpoint, the whole state has one hash", certificate.state_root_equal),
        ("every sample was used exactly once", certificate.samples_exactly_once),
        ("every step done again gave the same bits both times", certificate.superseded_equal),
        ("a damaged checkpoint was noticed and an older one used", certificate.fell_back),
        ("damage found", [f"step {c.step}: {c.reason}" for c in certificate.condemned]),
        ("limits of the claim", certificate.differences),
        ("problems", certificate.problems),
        ("checkpoints kept", certificate.num_checkpoints),
    )
    root = [f"hash of the whole state at step {certificate.final_step}", tag("code", "", certificate.final_root)]
    return table(["claim", "result"], [*([name, word(value)] for name, value in rows), root])
