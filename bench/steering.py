"""A live run with `--steer` and one without, on the same schedule of SIGKILLs, whose rate rises tenfold.

    python -m bench.steering > bench/results/steering.json

Both get the `lose_at_most` that is best for the first rate, from a measured stall. They run one after the other, with one rank and all
cores. Lost time is measured from outside: the wall time minus the steps gained times the median step.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
import time
from statistics import median
from typing import Any

import numpy as np

from bench.ettr import Arm, running
from unbroken.core.records import EventRecord
from unbroken.planner.formulas import best_interval_s
from unbroken.planner.timeline import read_attempts
from unbroken.store.logs.journal import read_ends

SCRIPT = """
os.sched_setaffinity(0, range(os.cpu_count()))
import unbroken
data, extras = unbroken.Batches(dataset, global_batch=8), {"ballast": torch.zeros(1 << 25)}
run = unbroken.Run(folder / "run", model=model, optimizer=optimizer, data=data, units=1, extras=extras, lose_at_most=f"{every} ms")
for batch in run:
    for micro in batch:
        micro.backward(model(micro.x, micro.y))
    if run.step():
        mark("step", run.completed)
"""


def arm(flags: str = "") -> Arm:
    return Arm("unbroken", "barrier", SCRIPT, f"unbroken run {flags}", [min(os.sched_getaffinity(0))])


def measure_stall_s(scratch: str) -> float:
    with running(arm(), 300, scratch) as job:
        time.sleep(2.5)
    return median(read_attempts(job.repository())[0][0].stalls_s.values())


def campaign(flags: str, interval_s: float, schedule_s: list[float], wall_s: float, scratch: str) -> dict[str, Any]:
    with running(arm(flags), round(interval_s * 1000), scratch) as job:
        first = job.wait_for("step")
        for at_s in schedule_s:
            time.sleep(max(0.0, first.at_s + at_s - time.monotonic()))
            job.kill()
        time.sleep(max(0.0, first.at_s + wall_s - time.monotonic()))
    steps = [mark for mark in job.marks["step"] if mark.at_s <= first.at_s + wall_s][-1].step - first.step
    step_s, repository = median(job.durations_s()), job.repository()
    journals = (read_ends(repository.tier, "main", generation.number)[0] for generation in repository.log.state.generations)
    events = [record for records in journals for record in records if isinstance(record, EventRecord) and record.name == "steered"]
    decisions = [{name: event.facts[name] for name in ("step", "interval_s", "forecast_loss", "outcome_loss")} for event in events]
    return {"lost_s": wall_s - steps * step_s, "steps": steps, "step_s": step_s, "faults": len(job.kills), "decisions": decisions}


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--mtbf", type=float, default=30, help="seconds between faults at first; also the length of that phase")
    parser.add_argument("--faults", type=int, default=15, help="faults at the tenfold rate")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    rng, load, mtbf_s = np.random.default_rng(options.seed), os.getloadavg()[0], options.mtbf
    wall_s = mtbf_s + options.faults * mtbf_s / 10
    schedule_s = [rng.uniform(0, mtbf_s), *sorted(rng.uniform(mtbf_s, wall_s, options.faults).tolist())]
    with tempfile.TemporaryDirectory(prefix="steering-", ignore_cleanup_errors=True) as scratch:
        stall_s = measure_stall_s(scratch)
        interval_s = best_interval_s(1 / mtbf_s, stall_s)
        fixed, steered = (campaign(flags, interval_s, schedule_s, wall_s, scratch) for flags in ("", "--steer"))
    document = {"command": " ".join(["python -m bench.steering", *sys.argv[1:]]), "cpus": os.cpu_count(), "load_before": load}
    document |= {"wall_s": wall_s, "stall_s": stall_s, "lose_at_most_s": interval_s, "fixed": fixed, "steered": steered}
    print(json.dumps(document, indent=1))


if __name__ == "__main__":
    main()
