"""The demo of the async and shadow policies: ranks are killed inside collectives, the others keep training, and the bits are the same."""

from __future__ import annotations

import random
from pathlib import Path

from msgspec import Struct

from unbroken.checkpoint.certificate.certify import certify
from unbroken.cli.demo.job import Job
from unbroken.cli.demo.main import require_empty
from unbroken.cli.demo.narrator import Tell, Told
from unbroken.core.faults import Fault, read_strikes
from unbroken.planner.ledger import read_ledger
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

TOTAL_STEPS = 80
_KILLS = (("exchange.scatter", range(6, 12)), ("step.backward", range(26, 32)), ("exchange.gather", range(46, 52)))
"""A kill is postponed until the previous victim's replacement has joined."""


class PolicyDemoResult(Struct, frozen=True, kw_only=True):
    """The results. `pauses_s` has, for each kill, the time that the survivors lost at the failure and when the replacement joined."""

    certified: bool
    grade: str
    policy: str
    kills: int
    full_restarts: int
    steps_lost_total: int
    losses_equal: bool | None
    state_root_equal: bool | None
    samples_exactly_once: bool | None
    pauses_s: list[float]
    problems: list[str]


def run_policy_demo(directory: str, seed: int, ranks: int, policy: str, tell: Tell) -> PolicyDemoResult:
    """Train a reference and a run under faults in `directory`, and compare them.

    Raises:
        ValueError: The folder is not empty.
        GaveUp: A job has failed.
    """
    root, dice = require_empty(directory), random.Random(f"unbroken demo {seed} {ranks} {policy}")
    root.mkdir(parents=True, exist_ok=True)
    faults = [Fault(at=at, step=dice.choice(steps), rank=dice.randrange(ranks), generation=i) for i, (at, steps) in enumerate(_KILLS)]
    tell(Told("act", f"1. The reference: {TOTAL_STEPS} steps of a small GPT on {ranks} ranks, and nothing goes wrong"))
    with _job(root / "reference", seed, tell) as job:
        job.start(ranks)
        job.finish()
    tell(Told("act", f"2. The same run with --policy {policy}: ranks are killed, and the others keep training"))
    with _job(root / "interrupted", seed, tell) as job:
        job.start(ranks, faults, policy=policy)
        job.finish()
    tell(Told("act", "3. The certificate, recomputed from the stored bytes"))
    return _prove(root, policy, len(read_strikes(str(job.fault_log))), tell)


def _job(directory: Path, seed: int, tell: Tell) -> Job:
    def show(told: Told) -> None:
        if told.kind in ("progress", "strike"):
            tell(told)

    return Job(directory, steps=TOTAL_STEPS, seed=seed, interval="10 min", tell=show)


def _prove(root: Path, policy: str, kills: int, tell: Tell) -> PolicyDemoResult:
    interrupted = DiskTier(str(root / "interrupted"))
    certificate, failures = (
        certify(interrupted, against=DiskTier(str(root / "reference"))),
        read_ledger(Repository.open(interrupted)).failures,
    )
    restarts = (root / "interrupted-output.txt").read_text(errors="replace").count("workers started again")
    for failure in failures:
        tell(Told("note", f"step {failure.step + 1}: {failure.detail}; they lost {failure.outage_s:.2f} s"))
    claims = (
        ("no survivor was restarted", not restarts),
        ("no completed step was lost", not certificate.steps_lost_total),
        (f"every loss has the reference's bits ({certificate.steps} steps)", certificate.losses_equal),
        (f"the final state has the reference's root ({certificate.final_root[:8]}…)", certificate.state_root_equal),
        ("every sample was used exactly once", certificate.samples_exactly_once),
    )
    for text, holds in claims:
        tell(Told("good" if holds else "bad", f"{'yes' if holds else 'NO':3}  {text}"))
    for problem in certificate.problems:
        tell(Told("bad", f"problem: {problem}"))
    return PolicyDemoResult(
        certified=certificate.certified,
        grade=certificate.grade,
        policy=policy,
        kills=kills,
        full_restarts=restarts,
        steps_lost_total=certificate.steps_lost_total,
        losses_equal=certificate.losses_equal,
        state_root_equal=certificate.state_root_equal,
        samples_exactly_once=certificate.samples_exactly_once,
        pauses_s=[failure.outage_s for failure in failures],
        problems=certificate.problems,
    )
