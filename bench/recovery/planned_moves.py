"""How long a planned move to a spare stops an unchanged, attached job with default settings.

    python -m bench.recovery.planned_moves [--setup 30] [--trials 3] [--notices] [JOB...]

Three nodes of one rank and a spare run on loopback. Sleeps simulate a set-up that follows
`init_process_group`, and steps of 0.5 s. Each trial drains the node of another rank.

| JOB | |
|---|---|
| loop | DDP under `--loops` |
| trainer | The Hugging Face Trainer with FSDP2 |
| device | The loop on the simulated device, where standbys wait before the model goes there |
| unprepared | The loop with `health_prepare_s=0`, which starts no standbys |

`stop_s` is the time between the old workers' last step and the next, less a usual step. With
`--notices`, mock preemption notices of 120, 900 and 30 s follow the drains.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import tempfile
from functools import partial
from pathlib import Path

from tests.rigs.moving_job import moving_job
from tests.rigs.standin.install import install
from tests.rigs.warm import search_path

JOBS = ("loop", "trainer", "device", "unprepared")
NOTICES_S = (120, 900, 30)


def measure(name: str, folder: Path, given: argparse.Namespace) -> dict:
    arguments = [f"--set-up={given.setup}", "--step=0.5"]
    env = {"UNBROKEN_HEALTH_PREPARE_S": "0"} if name == "unprepared" else {}
    if name == "device":
        install(folder / "device")
        env = {"PYTHONPATH": f"{folder / 'device'}:{search_path()}"}
        arguments.append("--device=standin")
    stack = "trainer" if name == "trainer" else "loop"
    drains, notices = [], {}
    with moving_job(folder, stack, *arguments, env=env) as job:
        job.add()
        for trial in range(given.trials):
            job.wait_for_spare()
            job.train(10)
            drained = job.name_of(trial % 3)
            drains.append(job.measure(partial(job.drain, drained))._asdict())
            print(name, drains[-1], file=sys.stderr, flush=True)
            job.drain(drained, "--undo")
        for rank, notice_s in enumerate(NOTICES_S * given.notices):
            if rank:
                job.add()
            job.wait_for_spare()
            job.train(30)
            move = job.measure(partial(job.preempt, job.name_of(rank), notice_s))
            notices[notice_s] = move._asdict()
            print(name, notice_s, move, file=sys.stderr, flush=True)
    stop_s = statistics.median(one["stop_s"] for one in drains)
    return {"median_stop_s": stop_s, "drains": drains, "notices": notices}


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("jobs", nargs="*", default=JOBS, metavar="JOB")
    parser.add_argument("--setup", type=float, default=30, help="seconds of set-up")
    parser.add_argument("--trials", type=int, default=3)
    parser.add_argument("--notices", action="store_true")
    given = parser.parse_args()
    results = {"setup_s": given.setup}
    for name in given.jobs:
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            results[name] = measure(name, Path(folder), given)
    print(json.dumps(results))


if __name__ == "__main__":
    main()
