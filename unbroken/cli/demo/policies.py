"""The demo of `Run`'s async and shadow policies: ranks are killed inside collectives, the others
keep training, and the bits are the same.
"""

from __future__ import annotations

import random
import re
from collections.abc import Collection
from pathlib import Path

from msgspec import Struct

from unbroken.checkpoint.certificate.certify import certify
from unbroken.cli.demo.job import Job
from unbroken.cli.demo.main import claim_lines, require_empty
from unbroken.cli.demo.narrator import Tell, Told
from unbroken.cli.demo.plan import MOMENTS
from unbroken.core.errors import GaveUp
from unbroken.core.launch.faults import Fault, Struck
from unbroken.reporting.ledger import read_ledger
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

TOTAL_STEPS = 80
_KILLS = (
    ("exchange.scatter", range(6, 12)),
    ("step.backward", range(26, 32)),
    ("exchange.gather", range(46, 52)),
)
"""A kill is postponed until the previous victim's replacement has joined."""

_PROCESS_LINE = re.compile(r"rank (\d+) trains in process (\d+)\n")


class PolicyDemoResult(Struct, frozen=True, kw_only=True):
    """The results.

    `pauses_s` has, for each kill, the time that the survivors lost at the failure and when the
    replacement joined.
    """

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


def run_policy_demo(
    directory: str, seed: int, ranks: int, policy: str, tell: Tell
) -> PolicyDemoResult:
    """Train a reference and a run under faults in `directory`, and compare them.

    Raises:
        ValueError: The folder is not empty.
        GaveUp: A job has failed.
    """
    root, dice = require_empty(directory), random.Random(f"unbroken demo {seed} {ranks} {policy}")
    root.mkdir(parents=True, exist_ok=True)
    faults = [
        Fault(at=at, step=dice.choice(steps), rank=dice.randrange(ranks), generation=i)
        for i, (at, steps) in enumerate(_KILLS)
    ]
    tell(
        Told(
            "act",
            f"A small GPT trains on {ranks} ranks with --policy {policy}, which needs a loop that "
            "uses Run. Ranks are killed, and the others keep training.",
        )
    )
    with _job(root / "interrupted", seed, tell) as job:
        job.start("node0", ["--policy", policy, "--nproc-per-node", str(ranks)], faults)
        for number in range(len(faults)):
            for struck in _await_kill(job, number):
                tell(
                    Told(
                        "strike",
                        f"Rank {struck.rank} is killed in {MOMENTS[struck.at]} of step "
                        f"{struck.step}.",
                    )
                )
        job.finish()
    tell(Told("act", f"The certificate, against the same {TOTAL_STEPS} steps without faults"))
    with _job(root / "reference", seed, tell) as reference:
        reference.start("node0", ["--nproc-per-node", "2"], settings={"health": "false"})
        reference.finish()
    victims = [struck.pid for struck in job.strikes()]
    restarts = count_restarts(job.output.read_text(errors="replace"), ranks, victims)
    return _prove(root, policy, len(victims), restarts, tell)


def _job(directory: Path, seed: int, tell: Tell) -> Job:
    options = ["--steps", str(TOTAL_STEPS), "--seed", str(seed), "--lose-at-most", "10 min"]
    return Job(directory, ["-m", "unbroken.cli.demo.train", directory.name, *options], tell)


def _await_kill(job: Job, number: int) -> list[Struck]:
    """Return the kill with this index, or nothing if the job has ended before it."""
    job.until("a kill", lambda: job.strikes()[number:] or job.nodes["node0"].poll() == 0)
    return job.strikes()[number : number + 1]


def count_restarts(output: str, ranks: int, victims: Collection[int]) -> int:
    """Return the most times that a rank's process was replaced although it was not killed.

    `victims` are the pids of the killed processes.

    Raises:
        GaveUp: The training script's output does not show the process of each rank.
    """
    pids: dict[int, list[int]] = {}
    for rank, pid in _PROCESS_LINE.findall(output):
        pids.setdefault(int(rank), []).append(int(pid))
    if unseen := set(range(ranks)) - set(pids):
        raise GaveUp(f"The job's output does not show the process of rank {min(unseen)}.")
    return max(len(set(own[:-1]).difference(victims)) for own in pids.values())


def _prove(root: Path, policy: str, kills: int, restarts: int, tell: Tell) -> PolicyDemoResult:
    interrupted = DiskTier(str(root / "interrupted"))
    certificate = certify(interrupted, against=DiskTier(str(root / "reference")))
    failures = read_ledger(Repository.open(interrupted)).failures
    own = {
        "No survivor was restarted.": not restarts,
        "No completed step was lost.": not certificate.steps_lost_total,
    }
    for told in claim_lines(certificate, own):
        tell(told)
    tell(Told("act", "The cost"))
    for failure in failures:
        tell(
            Told(
                "note",
                f"Step {failure.step + 1}, {failure.detail}. They paused for "
                f"{failure.outage_s:.2f} s.",
            )
        )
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
