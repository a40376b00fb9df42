"""Measure what kills at random moments cost an unchanged Trainer job with default settings, beside torchrun with the Trainer's resume.

    python -m bench.random_kills [--layouts zero3 ddp] [--arms plain unbroken torchrun] [--kills 10] [--layers 19] [--seed 0]

Two CPU ranks train a GPT-2 with 38 MB of state per layer. Each step sleeps for 1.5 s, which simulates an accelerator. This process kills a
random rank, at a random moment within 60 s, which begin about 4 s after the first step of each attempt. torchrun's job saves every 60 s.
The time lost runs from the last step before a kill to the first step beyond it, less a usual step, so it includes repeated steps.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from tests.rigs.paths import ROOT

RANKS, SAVE_S, TIMEOUT_S = 2, 60.0, 600.0
WARM_UP_STEPS = 2
"""Of each process. They are left out of the usual step."""

ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "DS_ACCELERATOR": "cpu",
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
    "PYTHONPATH": f"{ROOT}{os.pathsep}{Path(sys.prefix, 'engines')}",
    # The thresholds that unbroken sets, for all arms
    "MALLOC_MMAP_THRESHOLD_": str(32 << 20),
    "MALLOC_TRIM_THRESHOLD_": str((1 << 31) - 1),
}


class Step(NamedTuple):
    """A finished step of one rank."""

    number: int
    time_s: float
    pid: int


class Job:
    """One arm's command, started in `folder`."""

    def __init__(self, folder: Path, arm: str, layout: str, layers: int) -> None:
        tools = Path(sys.executable).parent
        command = [f"{tools}/torchrun", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={RANKS}"]
        if arm == "unbroken":
            command = [f"{tools}/unbroken", "run", "--attach", "run", "--", *command]
        if arm == "torchrun":
            command.append("--max-restarts=1000")
        command += [str(ROOT / "bench/random_kills_job.py"), str(folder), layout, str(layers), str(SAVE_S if arm == "torchrun" else 0)]
        self.folder = folder
        with (folder / "log").open("w") as log:
            self.process = subprocess.Popen(command, cwd=folder, env=os.environ | ENVIRONMENT, stdout=log, stderr=log)

    def steps(self, rank: int = 0) -> list[Step]:
        path = self.folder / f"steps-{rank}"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [Step(int(number), float(time_s), int(pid)) for number, time_s, pid in map(str.split, lines)]

    def until(self, is_reached: Callable[[list[Step]], bool]) -> None:
        deadline_s = time.monotonic() + TIMEOUT_S
        while not is_reached(self.steps()):
            assert self.process.poll() is None and time.monotonic() < deadline_s, (self.folder / "log").read_text()[-3000:]
            time.sleep(0.1)

    def kill(self, rank: int, at_s: float) -> None:
        """Kill a rank at that time, and wait until the job is beyond the step that it had reached."""
        time.sleep(max(0.0, at_s - time.time()))
        last = self.steps()[-1]
        os.kill(self.steps(rank)[-1].pid, signal.SIGKILL)
        self.until(lambda steps: steps[-1].pid != last.pid and steps[-1].number > last.number + 1)


def attempts_of(steps: list[Step]) -> list[list[Step]]:
    found: dict[int, list[Step]] = {}
    for step in steps:
        found.setdefault(step.pid, []).append(step)
    return list(found.values())


def summarise(steps: list[Step]) -> dict[str, Any]:
    attempts = attempts_of(steps)
    step_s = statistics.mean(b.time_s - a.time_s for attempt in attempts for a, b in pairwise(attempt[WARM_UP_STEPS:]))
    lost_s, repeated = [], []
    for before, after in pairwise(attempts):
        beyond = next(step for step in after if step.number > before[-1].number)
        lost_s.append(round(beyond.time_s - before[-1].time_s - step_s, 1))
        repeated.append(before[-1].number + 1 - after[0].number)
    mean = {"mean_lost_s": round(statistics.mean(lost_s), 1)} if lost_s else {}
    return {"step_s": round(step_s, 3), **mean, "lost_s": lost_s, "steps_repeated": repeated}


def measure(arm: str, layout: str, options: argparse.Namespace) -> dict[str, Any]:
    draw, span_s = random.Random(options.seed), SAVE_S - (options.shorten if arm == "unbroken" else 0)
    with tempfile.TemporaryDirectory(prefix="random-kills-") as folder:
        job = Job(Path(folder), arm, layout, options.layers)
        try:
            job.until(lambda steps: len(steps) > WARM_UP_STEPS)
            if arm == "plain" or not options.kills:
                time.sleep(SAVE_S)
            for _ in range(0 if arm == "plain" else options.kills):
                job.kill(draw.randrange(RANKS), attempts_of(job.steps())[-1][0].time_s + draw.uniform(0, span_s) + draw.uniform(3, 5))
            (job.folder / "stop").touch()
            job.process.wait(TIMEOUT_S)
        finally:
            job.process.terminate()
            print((job.folder / "log").read_text(), file=sys.stderr)
        return summarise(job.steps())


def main() -> None:
    """Print one JSON document."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--layouts", nargs="+", choices=("zero2", "zero3", "ddp"), default=["zero3", "ddp"])
    parser.add_argument("--arms", nargs="+", choices=("plain", "unbroken", "torchrun"), default=["plain", "unbroken", "torchrun"])
    parser.add_argument("--kills", type=int, default=10)
    parser.add_argument("--layers", type=int, default=19)
    parser.add_argument("--shorten", type=float, default=0.0, help="seconds by which unbroken's kills come closer together")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    found = {layout: {arm: measure(arm, layout, options) for arm in options.arms} for layout in options.layouts}
    print(json.dumps({"command": " ".join(["python -m bench.random_kills", *sys.argv[1:]]), "cpus": os.cpu_count(), **found}, indent=1))


if __name__ == "__main__":
    main()
