"""A live run with `--steer` and one without, on the same schedule of SIGKILLs, whose rate rises
tenfold.

    python -m bench.recovery.steering

Both get the `lose_at_most` that is best for the first rate, from a measured stall. They run at the
same time, with one rank and one core each. A step is padded with sleep to a fixed length, as if it
waited for an accelerator: the noise of CPU steps is as large as the effect. Snapshots, restarts and
decisions are real. Lost time is the wall time minus the steps gained times the median step of both
runs.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from statistics import fmean, median
from typing import Any

import numpy as np

from bench.recovery.ettr import Arm, running
from unbroken.core.journal.records import EventRecord
from unbroken.planner.formulas import best_interval_s
from unbroken.reporting.ledger import read_ledger
from unbroken.reporting.timeline import AttemptReader
from unbroken.store.logs.journal import read_ends

FLAGS = {"fixed": "", "steered": "--steer"}
SCRIPT = """
import unbroken
data, extras = unbroken.Batches(dataset, global_batch=1), {"ballast": torch.zeros(1 << 25)}
intervals = {"lose_at_most": f"{every} ms", "snapshot_every": "off"}
run = unbroken.Run(folder / "run", model=model, optimizer=optimizer, data=data, units=1, extras=extras, **intervals)
for batch in run:
    ends_s = time.monotonic() + 0.05
    for micro in batch:
        micro.backward(model(micro.x, micro.y))
    if run.step():
        time.sleep(max(0.0, ends_s - time.monotonic()))
        mark("step", run.completed)
"""  # noqa: E501


def measure_stall_s(arm: Arm, scratch: str) -> float:
    with running(arm, 500, scratch) as job:
        time.sleep(4)
    reader = AttemptReader(job.repository())
    reader.read()
    return median(reader.attempts()[0].stalls_s.values())


def campaign(
    arm: Arm, interval_s: float, schedule_s: list[float], wall_s: float, scratch: str
) -> dict[str, Any]:
    with running(arm, round(interval_s * 1000), scratch) as job:
        first = job.wait_for("step")
        for at_s in schedule_s:
            time.sleep(max(0.0, first.at_s + at_s - time.monotonic()))
            job.kill()
        time.sleep(max(0.0, first.at_s + wall_s - time.monotonic()))
    steps = [mark for mark in job.marks["step"] if mark.at_s <= first.at_s + wall_s][
        -1
    ].step - first.step
    step_s, repository = median(job.durations_s()), job.repository()
    journals = (
        read_ends(repository.tier, "main", generation.number)[0]
        for generation in repository.log.state.generations
    )
    events = [
        record
        for records in journals
        for record in records
        if isinstance(record, EventRecord) and record.name == "steered"
    ]
    decisions = [
        {
            name: event.facts[name]
            for name in ("step", "interval_s", "forecast_loss", "outcome_loss")
        }
        for event in events
    ]
    recomputed = len(job.marks["step"]) - len({mark.step for mark in job.marks["step"]})
    result = {
        "steps": steps,
        "recomputed_steps": recomputed,
        "step_s": step_s,
        "faults": len(job.kills),
    }
    ledger = read_ledger(repository)
    result |= {"snapshots": ledger.snapshots, "ledger_lost_s": ledger.lost_s}
    return result | {"median_outage_s": median(job.outages_s()), "decisions": decisions}


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument(
        "--mtbf",
        type=float,
        default=30,
        help="seconds between faults at first; also the length of that phase",
    )
    parser.add_argument("--faults", type=int, default=36, help="faults at the tenfold rate")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    rng, load, mtbf_s = np.random.default_rng(options.seed), os.getloadavg()[0], options.mtbf
    wall_s = mtbf_s + options.faults * mtbf_s / 10
    schedule_s = [
        rng.uniform(0, mtbf_s),
        *sorted(rng.uniform(mtbf_s, wall_s, options.faults).tolist()),
    ]
    if len(cores := sorted(os.sched_getaffinity(0))) < 2:
        parser.error("this needs at least 2 cores")
    arms = [
        Arm(name, "barrier", SCRIPT, f"unbroken run {flags}", [core])
        for (name, flags), core in zip(FLAGS.items(), cores, strict=False)
    ]
    with (
        tempfile.TemporaryDirectory(prefix="steering-", ignore_cleanup_errors=True) as scratch,
        ThreadPoolExecutor(2) as pool,
    ):
        # In a thread, whose affinity it changes.
        stall_s = pool.submit(measure_stall_s, arms[0], scratch).result()
        interval_s = best_interval_s(1 / mtbf_s, stall_s)
        results = dict(
            zip(
                FLAGS,
                pool.map(lambda arm: campaign(arm, interval_s, schedule_s, wall_s, scratch), arms),
                strict=True,
            )
        )
    step_s = fmean(result["step_s"] for result in results.values())
    results = {
        name: {"lost_s": wall_s - result["steps"] * step_s} | result
        for name, result in results.items()
    }
    document = {
        "command": " ".join(["python -m bench.recovery.steering", *sys.argv[1:]]),
        "cpus": os.cpu_count(),
        "load_before": load,
    }
    document |= {"wall_s": wall_s, "stall_s": stall_s, "lose_at_most_s": interval_s, **results}
    print(json.dumps(document, indent=1))


if __name__ == "__main__":
    main()
