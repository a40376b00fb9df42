"""Kill a job of each integration from outside at seeded random moments, and compare its final
weights with the plain command's.

    python -m bench.campaigns.integration_kills [--kills 30] [--seed 0] [--step-s 0.2]
        [INTEGRATION...]

Each job has 3 CPU ranks, rescue and memory snapshots as by default, and a wait of 0.2 s in each
step in place of a device. The Trainer, Lightning and Accelerate train `tests/scripts/held_state.py`
under DDP, with a reference model, an average and a queue that no checkpoint of theirs holds.
torchtitan trains a tiny Llama under FSDP2. The two jobs with `--loops` are a loop in the shape of
nanoGPT's.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any

import unbroken
from tests.rigs.outside_kills import FORWARD_S, INTEGRATIONS, RANKS, campaign


def measure(folder: Path, integration: str, kills: int, seed: int, step_s: float) -> dict[str, Any]:
    """Run the plain and the killed job in `folder`, and return the findings."""
    is_equal, found = campaign(folder, integration, kills, seed, step_s=step_s)
    certificate = unbroken.open(folder / "killed/run").certify()
    repeating = [one for one in found if one.resumed < one.finished]
    reasons = Counter(re.sub(r"\d+", "N", (one.reasons or ["none given"])[0]) for one in repeating)
    return {
        "kills": len(found),
        "seed": seed,
        "ranks": RANKS,
        "step_s": step_s,
        "bits_equal": is_equal,
        "grade": certificate.grade,
        "share_without_a_repeated_step": round(1 - len(repeating) / len(found), 3),
        "steps_repeated": sum(one.finished - one.resumed for one in repeating),
        "most_steps_repeated": max(one.finished - one.resumed for one in found),
        "why_not_rescued": dict(reasons.most_common()),
    }


def main() -> None:
    """Print the findings as JSON, and exit with 1 unless every job was exact."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("integrations", nargs="*", default=INTEGRATIONS)
    parser.add_argument("--kills", type=int, default=30)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--step-s", type=float, default=FORWARD_S)
    args = parser.parse_args()
    found = {}
    for integration in args.integrations:
        with tempfile.TemporaryDirectory(prefix="kills") as folder:
            found[integration] = measure(
                Path(folder), integration, args.kills, args.seed, args.step_s
            )
    print(json.dumps(found, indent=1))
    sys.exit(
        not all(
            one["bits_equal"] and one["grade"] == "sequence" and one["kills"] == args.kills
            for one in found.values()
        )
    )


if __name__ == "__main__":
    main()
