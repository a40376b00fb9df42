"""Compare the speed of the 100 steps after a recovery with that of the 100 before it.

    python -m bench.after_recovery [--layers 56] [--steps 100] [--trials 5]

Each trial is the two-rank job of `bench.restart_time` with a snapshot every 10 steps. The job's
first 10 steps are excluded as warm-up, but no step after the recovery is. Both windows start with
no save in progress, and contain the same number of snapshots.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import statistics
import sys

import torch

from bench.restart_time import Job, run_job

EVERY = 10


def trial(layers: int, num: int) -> tuple[float, float]:
    """Return the duration of `num` steps before the kill, and of the first `num` steps after the
    restore.
    """
    steps, _ = run_job(
        "unbroken", Job(layers, steps=EVERY + 2 * num, save_every=EVERY, kill_after=EVERY + num)
    )
    before, after = steps[EVERY : EVERY + num], [step for step in steps if step[0] > 0]
    return before[-1][1] - before[0][0], after[num - 1][1] - after[0][0]


def main() -> None:
    """Print one JSON document."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=5)
    parser.add_argument("--layers", type=int, default=56, help="12.6 MB of state each")
    parser.add_argument("--steps", type=int, default=100, choices=range(10, 101, EVERY))
    args = parser.parse_args()
    trials = args.trials
    found, load = [], os.getloadavg()[0]
    for number in range(trials):
        found.append(trial(args.layers, args.steps))
        print(
            f"trial {number + 1} of {trials}: {found[-1][0] / found[-1][1]:.3f}",
            file=sys.stderr,
            flush=True,
        )
    ratios = sorted(before / after for before, after in found)
    machine = {
        "cpus": os.cpu_count(),
        "machine": platform.machine(),
        "python": platform.python_version(),
        "torch": torch.__version__,
    }
    document = {
        "command": (
            f"python -m bench.after_recovery --layers {args.layers} --steps {args.steps} --trials "
            f"{trials}"
        ),
        "machine": machine | {"load_before": load},
        "steps": args.steps,
        "speed_after_to_before": {
            "median": round(statistics.median(ratios), 4),
            "all": [round(ratio, 4) for ratio in ratios],
        },
        "seconds": found,
    }
    json.dump(document, sys.stdout, indent=1)
    print()


if __name__ == "__main__":
    main()
