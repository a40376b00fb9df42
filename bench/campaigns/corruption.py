"""Seeded bit flips in a live run on 3 ranks, a clean run, and the delay until a persistently faulty
device is found.

    python -m bench.campaigns.corruption

The model is tiny, and has BatchNorm and dropout. Exits with 1 if a flip is missed, a wrong rank is
named or a clean run raises an alarm.
"""

from __future__ import annotations

import argparse
import json
import random
import sys
import tempfile
from pathlib import Path
from statistics import fmean
from typing import Any

import unbroken
from tests.scripts.flipped_run import flip, launch
from unbroken.reporting.ledger import Ledger, read_ledger
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

RANKS = 3
TIMEOUT_S = 1800
EVERY_STEP = {"lose_at_most": "1h", "snapshot_every": "1 steps"}


def train(folder: Path, ranks: int, faults: list[dict[str, Any]], **options: Any) -> Ledger:
    codes, output = launch(folder, ranks, faults, TIMEOUT_S, **options)
    if any(codes) and not any(fault.get("persistent") for fault in faults):
        raise RuntimeError(output[-5000:])
    return read_ledger(Repository.open(DiskTier(str(folder))))


def flips(scratch: Path, count: int, draw: random.Random) -> dict[str, Any]:
    """Inject `count` flips into the state and as many into gradients, one every other step, under
    full verification.

    Every step is a checkpoint. A memory-only snapshot is skipped while no slot is free, and two
    flips could then share one rollback.
    """
    targets = [
        *(("weights", "optimizer")[number % 2] for number in range(count)),
        *["gradients"] * count,
    ]
    draw.shuffle(targets)
    faults = [
        flip(2 * number + 2, draw.randrange(RANKS), target, seed=draw.getrandbits(32))
        for number, target in enumerate(targets)
    ]
    steps = 2 * len(faults) + 1
    train(scratch / "reference", 1, [], steps=steps, lose_at_most="1h")
    found = {
        one.step: one
        for one in train(scratch / "flipped", RANKS, faults, steps=steps, verify="100%").corruptions
    }
    result: dict[str, Any] = {}
    for target in sorted(set(targets)):
        own = [
            (fault, found.pop(fault["step"], None)) for fault in faults if fault["target"] == target
        ]
        named = sum(one is not None and one.ranks == (fault["rank"],) for fault, one in own)
        result[target] = {
            "injected": len(own),
            "found": sum(one is not None for _, one in own),
            "right_rank": named,
        }
    grade = unbroken.open(str(scratch / "flipped")).certify(str(scratch / "reference")).grade
    is_right = (
        all(one["right_rank"] == one["injected"] for one in result.values())
        and not found
        and grade == "exact"
    )
    return result | {
        "other_alarms": len(found),
        "grade_against_one_undisturbed_rank": grade,
        "passed": is_right,
    }


def clean(folder: Path, steps: int, **options: Any) -> dict[str, Any]:
    """Take a snapshot after each step of an undisturbed run."""
    ledger = train(folder, RANKS, [], steps=steps, **EVERY_STEP, **options)
    warnings = [
        text for text in unbroken.open(str(folder)).certify().differences if "blamed" in text
    ]
    alarms = len(ledger.corruptions) + len(ledger.incidents) + len(warnings)
    return {
        "snapshots": ledger.snapshots,
        "alarms": alarms,
        "passed": not alarms and ledger.snapshots >= steps,
    }


def delays(scratch: Path, trials: int, draw: random.Random) -> dict[str, Any]:
    """Let one rank corrupt every gradient from a random step on, with one unit per rank and a
    budget of 2 %.
    """
    found, named = [], 0
    for trial in range(trials):
        step, rank = draw.randint(2, 51), draw.randrange(RANKS)
        faults = [flip(step, rank, "gradients", persistent=True)]
        (one,) = train(
            scratch / f"delay{trial}",
            RANKS,
            faults,
            steps=120,
            verify="2%",
            lose_at_most="10 steps",
            seed=trial,
        ).corruptions
        found.append(one.step - step)
        named += one.ranks == (rank,) and one.persistent and one.verified_step < step
    return {
        "delays_steps": found,
        "mean_steps": fmean(found),
        "right_rank_and_rollback": named,
        "passed": named == trials,
    }


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--flips", type=int, default=100)
    parser.add_argument("--snapshots", type=int, default=1000)
    parser.add_argument("--trials", type=int, default=10)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument(
        "--only", choices=("flips", "clean_run", "clean_own_loop", "persistent_fault")
    )
    options = parser.parse_args()
    draw = random.Random(options.seed)
    with tempfile.TemporaryDirectory(prefix="corruption-", ignore_cleanup_errors=True) as name:
        scratch = Path(name)
        parts = {
            "flips": lambda: flips(scratch, options.flips, draw),
            "clean_run": lambda: clean(scratch / "clean", options.snapshots, verify="100%"),
            "clean_own_loop": lambda: clean(scratch / "own", options.snapshots, own_loop=True),
            "persistent_fault": lambda: delays(scratch, options.trials, draw),
        }
        results = {}
        for part in [options.only] if options.only else parts:
            results[part] = parts[part]()
            print(part, results[part], file=sys.stderr, flush=True)
    print(
        json.dumps(
            {
                "command": " ".join(["python -m bench.campaigns.corruption", *sys.argv[1:]]),
                "ranks": RANKS,
                **results,
            },
            indent=1,
        )
    )
    sys.exit(not all(result["passed"] for result in results.values()))


if __name__ == "__main__":
    main()
