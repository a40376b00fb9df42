"""Kill the ranks of one job at seeded random moments, and compare its final state with that of the
plain script.

    python -m bench.campaigns.rescue_campaign [--kills 300] [--seed 0]

The job is `tests/scripts/rescued_job.py` under DDP on 3 ranks, with default settings. Most kills
come from a timer that ends anywhere in a step. One in ten comes between the two optimizers, and
with one in ten a second rank is killed inside the rescue.
"""

from __future__ import annotations

import argparse
import json
import random
import re
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any

import unbroken
from tests.rigs.rescues import launch, restarts
from tests.scripts.rescued_job import STEPS_PER_EPOCH, Failure

RANKS = 3


def plan(kills: int, seed: int) -> list[Failure]:
    """Each failure is at least two steps after the last one, so that the launcher never takes them
    for a bad step.
    """
    dice, step, failures = random.Random(seed), 0, []
    for _ in range(kills):
        step += dice.randint(2, 4)
        rank, other = dice.sample(range(RANKS), 2)
        kind = dice.random()
        if kind < 0.1:
            failures.append(Failure(rank, step, at="update"))
        elif kind < 0.2:
            failures.append(
                Failure(rank, step, second=(other, dice.choice(("rescue.begin", "rescue.copied"))))
            )
        else:
            failures.append(Failure(rank, step, delay=dice.random()))
    return failures


def campaign(folder: Path, kills: int, seed: int) -> dict[str, Any]:
    """Run both jobs in `folder`, and return the findings."""
    failures = plan(kills, seed)
    options = {"epochs": failures[-1].step // STEPS_PER_EPOCH + 3, "timeout_s": 120 + 20 * kills}
    is_equal = launch(folder / "killed", "ddp", failures, **options) == launch(
        folder / "plain", "ddp", plain=True, **options
    )
    found, certificate = (
        restarts(folder / "killed/run"),
        unbroken.open(folder / "killed/run").certify(),
    )
    whole = [one.resumed == one.finished for one in found]
    timed = [is_whole for is_whole, failure in zip(whole, failures, strict=False) if failure.delay]
    reasons = Counter(
        re.sub(r"\d+", "N", (one.reasons or ["none given"])[0])
        for one in found
        if one.resumed < one.finished
    )
    return {
        "kills": len(found),
        "seed": seed,
        "bits_equal": is_equal,
        "grade": certificate.grade,
        "share_without_a_repeated_step": round(sum(whole) / len(whole), 3),
        "share_among_kills_by_timer": round(sum(timed) / max(1, len(timed)), 3),
        "steps_repeated": certificate.steps_lost_total,
        "why_not_rescued": dict(reasons.most_common()),
    }


def main() -> None:
    """Print the findings as JSON, and exit with 1 unless the job was exact."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=300)
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="rescues") as folder:
        found = campaign(Path(folder), args.kills, args.seed)
    print(json.dumps(found, indent=1))
    sys.exit(
        not (found["bits_equal"] and found["grade"] == "sequence" and found["kills"] == args.kills)
    )


if __name__ == "__main__":
    main()
