"""The demo's sequence: train an attached job under faults beside its plain command, and certify
that both agree.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from msgspec import Struct

from unbroken.checkpoint.certificate.certify import Certificate, certify
from unbroken.checkpoint.certificate.history import read_history
from unbroken.cli.demo.comparison import compare, mean_losses, read_rows
from unbroken.cli.demo.exporter import serving
from unbroken.cli.demo.job import PACKAGE, Job, start_plain, write_script
from unbroken.cli.demo.narrator import Tell, Told
from unbroken.cli.demo.plan import plan_faults
from unbroken.cli.demo.report import PRICE, Pages, claims, render
from unbroken.cli.demo.scenario import Scenario
from unbroken.cli.demo.story import (
    Curve,
    FaultCost,
    Recovery,
    Spread,
    costs,
    curves,
    read_accounts,
    spread,
)
from unbroken.core.journal.corruption import Corruption
from unbroken.core.journal.events import CAPTURED
from unbroken.core.readable.amounts import counted
from unbroken.planner.quantities import Money
from unbroken.reporting.budget import Cost, cost_of
from unbroken.reporting.ledger import read_ledger
from unbroken.web.view import History


class DemoResult(Struct, frozen=True, kw_only=True):
    """The demo's results. Times are in seconds.

    Attributes:
        kills: The faults that killed processes. `recovery_s` has the recovery from each.
        report: The path of report.html.
        faults: What each of the seven faults cost.
        cost: The run's cost at `PRICE`.
    """

    certified: bool
    grade: str
    kills: int
    steps_lost_total: int
    world_sizes: list[int]
    losses_equal: bool | None
    state_root_equal: bool | None
    samples_exactly_once: bool | None
    fell_back: bool
    report: str
    capture_s: Spread
    stall_s: Spread
    recovery_s: list[Recovery]
    problems: list[str]
    faults: list[FaultCost]
    corruptions: list[Corruption]
    ettr: float
    cost: Cost


def run_demo(directory: str, seed: int, ranks: int, tell: Tell) -> DemoResult:
    """Run the demo, which takes about two minutes on two cores.

    Args:
        directory: An empty or missing folder for the script, the run, the output and report.html.
        seed: The seed of the data, the model and the faults.
        ranks: The number of nodes, each with one rank.
        tell: Receives the lines to show.

    Returns:
        The results. If the runs differ, `certified` is False and `problems` says why.

    Raises:
        ValueError: The folder is not empty, or `ranks` is not 2, 3 or 4.
        GaveUp: A job has failed.
    """
    root, plan = require_empty(directory), plan_faults(seed, ranks)
    root.mkdir(parents=True, exist_ok=True)
    script = [*write_script(root), "--seed", str(seed)]
    tell(
        Told(
            "act",
            f"A small GPT trains on {ranks} nodes, simulated on this machine, while seven things "
            "go wrong.",
        )
    )
    words = " ".join(script)
    tell(Told("note", f"Its script, {root / PACKAGE / 'train.py'}, does not import unbroken."))
    tell(Told("note", f"With faults:    unbroken run --attach interrupted --loops ... {words}"))
    tell(Told("note", f"Without faults: torchrun ... {words}"))
    with (
        serving() as exporter,
        Job(root / "plain", script, lambda told: None) as plain,
        Job(root / "interrupted", script, tell) as job,
    ):
        start_plain(plain, ranks)
        scenario = Scenario(job, plan, exporter, tell)
        steps = scenario.play()
        tell(Told("act", f"The certificate, against the same {steps} steps of the plain command"))
        plain.until(f"step {steps}", lambda: plain.step >= steps)
    return _prove(job, plain, seed, scenario, tell)


def require_empty(directory: str) -> Path:
    """Return the path of a folder that is empty or missing, or raise ValueError."""
    root = Path(directory)
    if root.exists() and not root.is_dir():
        raise ValueError(f"{directory} is a file: choose a new folder for the demo")
    if root.exists() and any(root.iterdir()):
        raise ValueError(f"{directory} is not empty: choose a new folder for the demo")
    return root


def claim_lines(certificate: Certificate, own: Mapping[str, bool]) -> list[Told]:
    """Format a certificate, and the caller's `own` claims, for the terminal."""
    prefixes = {True: "", False: "NOT TRUE: ", None: "Not checked: "}
    lines = [
        Told("good" if holds else "bad", prefixes[holds] + text)
        for text, holds in {**own, **claims(certificate)}.items()
    ]
    lines += [Told("note", f"Limit: {text}") for text in certificate.differences]
    lines += [Told("bad", f"Problem: {text}") for text in certificate.problems]
    return [
        *lines,
        Told("good", f"Certified, grade {certificate.grade}.")
        if certificate.certified
        else Told("bad", "NOT certified."),
    ]


def _prove(job: Job, plain: Job, seed: int, scenario: Scenario, tell: Tell) -> DemoResult:
    interrupted = job.repository()
    rows, plain_rows = (read_rows(one.output.read_text(errors="replace")) for one in (job, plain))
    certificate = compare(certify(interrupted.tier), rows, plain_rows)
    steps = certificate.steps
    ledger, accounts = read_ledger(interrupted), read_accounts(interrupted)
    cost = cost_of(ledger, PRICE)
    pages = Pages(
        seed=seed,
        reference=[Curve(first_step=1, losses=mean_losses(plain_rows, steps), survives_to=steps)],
        attempts=curves(read_history(interrupted, None)),
        episodes=scenario.episodes,
        faults=costs(scenario.episodes, ledger),
        recoveries=scenario.recoveries,
        capture_s=spread(accounts, CAPTURED.name, "capture_s"),
        stall_s=spread(accounts, CAPTURED.name, "stall_s"),
        certificate=certificate,
        history=History(ledger=ledger, cost=cost),
    )
    report = job.directory.with_name("report.html")
    report.write_text(render(pages), encoding="utf-8")
    for told in claim_lines(certificate, {}):
        tell(told)
    tell(Told("act", "The cost"))
    for fault in pages.faults:
        redone = counted(fault.steps_redone, "step")
        tell(Told("note", f"{fault.title:25}{fault.lost_s:5.1f} s lost, {redone} repeated"))
    spent, lost = Money(cost.spent, cost.currency), Money(sum(cost.lost.values()), cost.currency)
    productive = f"{ledger.productive_s:.0f} of {ledger.wall_s:.0f} s were productive"
    tell(
        Told(
            "note",
            f"{productive}. At an assumed {PRICE} per node-hour, {lost} of {spent} went to lost "
            "time.",
        )
    )
    tell(Told("note", f"Charts and details: {report}"))
    return DemoResult(
        certified=certificate.certified,
        grade=certificate.grade,
        kills=len(scenario.recoveries),
        steps_lost_total=certificate.steps_lost_total,
        world_sizes=certificate.world_sizes,
        losses_equal=certificate.losses_equal,
        state_root_equal=certificate.state_root_equal,
        samples_exactly_once=certificate.samples_exactly_once,
        fell_back=certificate.fell_back,
        report=str(report),
        capture_s=pages.capture_s,
        stall_s=pages.stall_s,
        recovery_s=scenario.recoveries,
        problems=certificate.problems,
        faults=list(pages.faults),
        corruptions=certificate.corruptions,
        ettr=ledger.ettr,
        cost=cost,
    )
