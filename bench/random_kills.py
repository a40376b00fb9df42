"""Measure what kills at random moments cost an unchanged Trainer job with default settings, beside torchrun with the Trainer's resume.

    python -m bench.random_kills [--layouts zero3 ddp] [--arms unbroken torchrun] [--kills 10] [--layers 19] [--seed 0]
    python -m bench.random_kills --layouts zero3 --arms nodes
    python -m bench.random_kills --layouts zero3 --throughput 3

Two CPU ranks train a GPT-2 with 38 MB of state per layer. Each step sleeps for 1.5 s, which simulates an accelerator. This process kills a
random rank, at a random moment within `--span` seconds, which begin about 4 s after the first step of each attempt. torchrun's job saves
every 60 s, so its span is always that long. The time lost runs from the last step before a kill to the first step beyond it, less a usual
step, so it includes repeated steps.

The arm "nodes" gives each rank an attached launcher of its own, with a third as the spare, and kills all processes of a node.
`--throughput` alternates the plain and the attached command, without kills, for 65 s each.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from tests.rigs.nodes import Node
from tests.rigs.paths import ROOT
from tests.rigs.ports import reserve_port

RANKS, SAVE_S, TIMEOUT_S = 2, 60.0, 600.0
THROUGHPUT_S = 65.0
"""Long enough to include a checkpoint."""

SETTLE_S = 30.0
"""A launcher gets this long to learn the script's imports before the first kill, and a new spare before each."""

WARM_UP_STEPS = 2
"""Of each process. They are left out of the usual step."""

ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "DS_ACCELERATOR": "cpu",
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "MLFLOW_DISABLE_TELEMETRY": "true",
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
    """One arm's command, started in `folder`.

    Attributes:
        killed_s: The time of each kill.
    """

    def __init__(self, folder: Path, arm: str, layout: str, layers: int) -> None:
        self.folder = folder
        self.killed_s: list[float] = []
        self._tools = Path(sys.executable).parent
        self._script = [str(ROOT / "bench/random_kills_job.py"), str(folder), layout, str(layers), str(SAVE_S * (arm == "torchrun"))]
        self._start(arm)

    def _start(self, arm: str) -> None:
        command = [f"{self._tools}/torchrun", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={RANKS}"]
        if arm == "unbroken":
            command = [f"{self._tools}/unbroken", "run", "--attach", "run", "--", *command]
        if arm == "torchrun":
            command.append("--max-restarts=1000")
        with (self.folder / "log").open("w") as log:
            self.process = subprocess.Popen(command + self._script, cwd=self.folder, env=os.environ | ENVIRONMENT, stdout=log, stderr=log)

    @property
    def log(self) -> str:
        return (self.folder / "log").read_text()

    def close(self) -> None:
        self.process.terminate()
        print(self.log, file=sys.stderr)

    def _strike(self, rank: int) -> None:
        os.kill(self.steps(rank)[-1].pid, signal.SIGKILL)

    def steps(self, rank: int = 0) -> list[Step]:
        path = self.folder / f"steps-{rank}"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [Step(int(number), float(time_s), int(pid)) for number, time_s, pid in map(str.split, lines)]

    def until(self, is_reached: Callable[[list[Step]], bool]) -> None:
        deadline_s = time.monotonic() + TIMEOUT_S
        while not is_reached(self.steps()):
            assert self.process.poll() is None and time.monotonic() < deadline_s, self.log[-3000:]
            time.sleep(0.1)

    def kill(self, rank: int, at_s: float) -> None:
        """Kill a rank at that time, and wait until the job is beyond the step that it had reached."""
        time.sleep(max(0.0, at_s - time.time()))
        last = self.steps()[-1]
        self.killed_s.append(time.time())
        self._strike(rank)
        self.until(lambda steps: steps[-1].pid != last.pid and steps[-1].number > last.number + 1)

    def phases(self) -> dict[str, float]:
        """Return the mean duration of each phase of a restart on rank 0. The first begins at the kill."""
        marks = [line.rsplit(maxsplit=2) for line in (self.folder / "phases-0").read_text().splitlines()]
        found: dict[str, list[float]] = {}
        for killed_s, attempt in zip(self.killed_s, attempts_of(self.steps())[1:], strict=True):
            ends = [(name, float(time_s)) for name, time_s, pid in marks if int(pid) == attempt[0].pid]
            for (_, began_s), (name, end_s) in pairwise([("", killed_s), *ends, ("first step", attempt[0].time_s)]):
                found.setdefault(name, []).append(end_s - began_s)
        return {name: round(statistics.mean(seconds), 2) for name, seconds in found.items()}


class JobOfNodes(Job):
    """Each rank has a node, and one more is a spare. A node that is killed comes back as the next spare."""

    def _start(self, arm: str) -> None:
        self._port = reserve_port()
        self._nodes: list[Node] = []
        for _ in range(RANKS):
            self._add_node()
        self.until(bool)
        self._add_node()

    def _add_node(self) -> None:
        meeting = [f"--nnodes={RANKS}:{RANKS}", "--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{self._port}", "--nproc-per-node=1"]
        command = [f"{self._tools}/unbroken", "run", "--attach", str(self.folder / "run"), "--", f"{self._tools}/torchrun", *meeting]
        self._nodes.append(Node(self.folder / f"node-{len(self._nodes)}", self._script, ENVIRONMENT, command))
        self.process = self._nodes[-1].process

    @property
    def log(self) -> str:
        return "".join(node.stderr for node in self._nodes)

    def close(self) -> None:
        with contextlib.redirect_stdout(sys.stderr):
            for node in self._nodes:
                node.close()

    def _strike(self, rank: int) -> None:
        pid = self.steps(rank)[-1].pid
        next(node for node in self._nodes if pid in (process.pid for process in node.processes())).kill()

    def kill(self, rank: int, at_s: float) -> None:
        super().kill(rank, at_s)
        self._add_node()
        time.sleep(SETTLE_S)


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


@contextlib.contextmanager
def running(arm: str, layout: str, layers: int) -> Iterator[Job]:
    """Start a job, and wait for its first steps. It is stopped when the block ends."""
    with tempfile.TemporaryDirectory(prefix="random-kills-") as folder:
        job = (JobOfNodes if arm == "nodes" else Job)(Path(folder), arm, layout, layers)
        with contextlib.closing(job):
            job.until(lambda steps: len(steps) > WARM_UP_STEPS)
            yield job
            (job.folder / "stop").touch()
            job.process.wait(TIMEOUT_S)


def kill_repeatedly(arm: str, layout: str, options: argparse.Namespace) -> dict[str, Any]:
    draw = random.Random(options.seed)
    span_s = SAVE_S if arm == "torchrun" else options.span
    with running(arm, layout, options.layers) as job:
        if arm != "torchrun":
            time.sleep(SETTLE_S)
        for _ in range(options.kills):
            began_s = attempts_of(job.steps())[-1][0].time_s + draw.uniform(3, 5)
            if arm != "torchrun":  # its saves count from the start of the attempt
                began_s = max(began_s, time.time())
            job.kill(draw.randrange(RANKS), began_s + draw.uniform(0, span_s))
        return summarise(job.steps()) | {"mean_phases_s": job.phases()}


def throughput(layout: str, options: argparse.Namespace) -> dict[str, Any]:
    step_s: dict[str, list[float]] = {"plain": [], "unbroken": []}
    for number in range(options.throughput):
        for arm in sorted(step_s, reverse=bool(number % 2)):
            with running(arm, layout, options.layers) as job:
                time.sleep(THROUGHPUT_S)
                step_s[arm].append(summarise(job.steps())["step_s"])
    return {"step_s": step_s, "over_plain": [round(plain / ours, 4) for plain, ours in zip(*step_s.values(), strict=True)]}


def measure(layout: str, options: argparse.Namespace) -> dict[str, Any]:
    if options.throughput:
        return throughput(layout, options)
    return {arm: kill_repeatedly(arm, layout, options) for arm in options.arms}


def main() -> None:
    """Print one JSON document."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--layouts", nargs="+", choices=("zero2", "zero3", "fsdp2", "ddp"), default=["zero3", "ddp"])
    parser.add_argument("--arms", nargs="+", choices=("unbroken", "torchrun", "nodes"), default=["unbroken", "torchrun"])
    parser.add_argument("--kills", type=int, default=10)
    parser.add_argument("--layers", type=int, default=19)
    parser.add_argument("--span", type=float, default=SAVE_S, help="in seconds, except for torchrun")
    parser.add_argument("--throughput", type=int, default=0, metavar="ROUNDS")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    found = {layout: measure(layout, options) for layout in options.layouts}
    print(json.dumps({"command": " ".join(["python -m bench.random_kills", *sys.argv[1:]]), "cpus": os.cpu_count(), **found}, indent=1))


if __name__ == "__main__":
    main()
