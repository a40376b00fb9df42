"""Measure what kills at random moments cost an unchanged Trainer job with default settings, beside
torchrun with the Trainer's resume.

    python -m bench.recovery.random_kills [--layouts zero3 ddp] [--arms unbroken torchrun]
        [--kills 10]
        [--layers 19] [--seed 0]
    python -m bench.recovery.random_kills --layouts zero3 --arms nodes
    python -m bench.recovery.random_kills --layouts zero3 --throughput 3
    python -m bench.recovery.random_kills --layouts zero3 --saves 3

Two CPU ranks train a GPT-2 with 38 MB of state per layer. Each step sleeps for 1.5 s, which
simulates an accelerator. This process kills each rank equally often, at a random moment within
`--span` seconds, which begin about 4 s after the first step of each attempt. torchrun's job saves
every 60 s, so its span is always that interval. Of ten kills, one falls into each tenth of the
span. The arms take turns in `--rounds` jobs each.

The time lost runs from the last step before a kill to the first step beyond it, less a usual step,
so it includes repeated steps. torchrun's job may be killed again before it has caught up, and the
steps that it still had to repeat then count at their usual time. The second step of a process is
slow under ZeRO 3, so the time lost runs at least to its end. `mean_until_beyond_s` does not.

`compared` has, for each resume, what its journal found equal to the first attempt, or "differed".

The arm "nodes" gives each rank an attached launcher of its own, with a third as the spare, and
kills all processes of a node.

`--throughput` starts the plain and the attached command, without kills, and lets them take turns
step by step. The speed of a shared machine drifts by more between two launches than the overhead. A
turn has all of a step's snapshot. Checkpoints come twice as often per step as in a job that runs
alone.

`--saves` times the Trainer's own checkpoints under torchrun, without kills.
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
from dataclasses import dataclass, field
from itertools import chain, pairwise
from pathlib import Path
from typing import Any, NamedTuple

from tests.rigs.journals import journal
from tests.rigs.nodes import Node
from tests.rigs.paths import ROOT
from tests.rigs.ports import reserve_port

RANKS, SAVE_S, TIMEOUT_S = 2, 60.0, 600.0

FIRST_TURN, TURNS = 6, 25
"""Of each job. The steps before the first turn prepare the snapshot slots."""

SETTLE_S = 30.0
"""A launcher gets this long to learn the script's imports before the first kill, and a new spare
before each.
"""

AFTER_RESTART_S = 4.0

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


class Kill(NamedTuple):
    """A moment as a fraction of the span, and a rank."""

    fraction: float
    rank: int


class Job:
    """One arm's command, started in `folder`.

    Attributes:
        killed_s: The time of each kill.
    """

    def __init__(self, folder: Path, arm: str, layout: str, layers: int) -> None:
        self.folder = folder
        self.killed_s: list[float] = []
        self._tools = Path(sys.executable).parent
        self._script = [
            str(ROOT / "bench/recovery/random_kills_job.py"),
            str(folder),
            layout,
            str(layers),
            str({"torchrun": SAVE_S, "saving": 1e-6}.get(arm, 0)),
        ]
        self._start(arm)

    def _start(self, arm: str) -> None:
        command = [
            f"{self._tools}/torchrun",
            "--standalone",
            "--local-addr=127.0.0.1",
            f"--nproc-per-node={RANKS}",
        ]
        if arm == "unbroken":
            command = [f"{self._tools}/unbroken", "run", "--attach", "run", "--", *command]
        if arm == "torchrun":
            command.append("--max-restarts=1000")
        with (self.folder / "log").open("w") as log:
            self.process = subprocess.Popen(
                command + self._script,
                cwd=self.folder,
                env=os.environ | ENVIRONMENT,
                stdout=log,
                stderr=log,
            )

    @property
    def log(self) -> str:
        return (self.folder / "log").read_text()

    def close(self) -> None:
        self.process.terminate()
        print(self.log, file=sys.stderr)

    def finish(self) -> None:
        (self.folder / "stop").touch()
        self.process.wait(TIMEOUT_S)

    def comparisons(self) -> list[str]:
        """Return the results that each resume was compared by. Call after `finish`."""
        found: list[set[str]] = []
        for record in journal(self.folder / "run"):
            if record["type"] == "begin":
                found.append(set())
            elif record.get("name") == "compared":
                found[-1].update(record["facts"]["equal"], record["facts"]["close"])
            elif record.get("name") == "diverged":
                found[-1].add("differed")
        return [" ".join(sorted(results)) for results in found[1:]]

    def _strike(self, rank: int) -> None:
        os.kill(self.steps(rank)[-1].pid, signal.SIGKILL)

    def steps(self, rank: int = 0) -> list[Step]:
        path = self.folder / f"steps-{rank}"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [
            Step(int(number), float(time_s), int(pid))
            for number, time_s, pid in map(str.split, lines)
        ]

    def until(self, is_reached: Callable[[list[Step]], bool]) -> None:
        deadline_s = time.monotonic() + TIMEOUT_S
        while not is_reached(self.steps()):
            assert self.process.poll() is None and time.monotonic() < deadline_s, self.log[-3000:]
            time.sleep(0.1)

    def kill(self, rank: int, at_s: float) -> None:
        """Kill a rank at that time, and wait for the first step of the restart."""
        time.sleep(max(0.0, at_s - time.time()))
        last = self.steps()[-1]
        self.killed_s.append(time.time())
        self._strike(rank)
        self.until(lambda steps: steps[-1].pid != last.pid)

    def catch_up(self) -> None:
        """Wait until the job has warmed up, and is beyond the step that it had reached before the
        last kill.
        """
        reached = attempts_of(self.steps())[-2][-1].number
        self.until(
            lambda steps: (
                steps[-1].number > reached and len(attempts_of(steps)[-1]) >= WARM_UP_STEPS
            )
        )

    def pause(self) -> None:
        """Wait until the job has warmed up. From then on, it needs a turn for each step."""
        self.until(lambda steps: len(steps) >= FIRST_TURN - 1)
        os.mkfifo(self.folder / "turn")
        self.take_turn()

    def take_turn(self, *, is_last: bool = False) -> float:
        """Let the job make one step, and return its duration.

        After the last turn it runs freely.
        """
        with (self.folder / "turn").open("wb"):  # opens when the job waits, and closing releases it
            count, began_s = len(self.steps()), time.time()
            if is_last:
                (self.folder / "turn").unlink()
        self.until(lambda steps: len(steps) > count)
        return self.steps()[count].time_s - began_s

    def phases(self) -> dict[str, list[float]]:
        """Return the durations of each phase of the restarts on rank 0.

        The first begins at the kill.
        """
        marks = [
            line.rsplit(maxsplit=2) for line in (self.folder / "phases-0").read_text().splitlines()
        ]
        found: dict[str, list[float]] = {}
        for killed_s, attempt in zip(self.killed_s, attempts_of(self.steps())[1:], strict=True):
            ends = [
                (name, float(time_s)) for name, time_s, pid in marks if int(pid) == attempt[0].pid
            ]
            for (_, began_s), (name, end_s) in pairwise(
                [("", killed_s), *ends, ("first step", attempt[0].time_s)]
            ):
                found.setdefault(name, []).append(end_s - began_s)
        return found


class JobOfNodes(Job):
    """Each rank has a node, and one more is a spare.

    A node that is killed comes back as the next spare.
    """

    def _start(self, arm: str) -> None:
        self._port = reserve_port()
        self._nodes: list[Node] = []
        for _ in range(RANKS):
            self._add_node()
        self.until(bool)
        self._add_node()

    def _add_node(self) -> None:
        meeting = [
            f"--nnodes={RANKS}:{RANKS}",
            "--rdzv-backend=c10d",
            f"--rdzv-endpoint=127.0.0.1:{self._port}",
            "--nproc-per-node=1",
        ]
        command = [
            f"{self._tools}/unbroken",
            "run",
            "--attach",
            str(self.folder / "run"),
            "--",
            f"{self._tools}/torchrun",
            *meeting,
        ]
        self._nodes.append(
            Node(self.folder / f"node-{len(self._nodes)}", self._script, ENVIRONMENT, command)
        )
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
        next(
            node for node in self._nodes if pid in (process.pid for process in node.processes())
        ).kill()

    def catch_up(self) -> None:
        super().catch_up()
        self._add_node()
        time.sleep(SETTLE_S)


def attempts_of(steps: list[Step]) -> list[list[Step]]:
    found: dict[int, list[Step]] = {}
    for step in steps:
        found.setdefault(step.pid, []).append(step)
    return list(found.values())


def usual_step_s(steps: list[Step]) -> float:
    return statistics.mean(
        b.time_s - a.time_s
        for attempt in attempts_of(steps)
        for a, b in pairwise(attempt[WARM_UP_STEPS:])
    )


@dataclass
class Losses:
    """What the kills have cost the jobs of one arm."""

    step_s: list[float] = field(default_factory=list)
    lost_s: list[float] = field(default_factory=list)
    until_beyond_s: list[float] = field(default_factory=list)
    steps_repeated: list[int] = field(default_factory=list)
    compared: list[str] = field(default_factory=list)
    phases_s: dict[str, list[float]] = field(default_factory=dict)

    def add(self, job: Job) -> None:
        self.step_s.append(usual_step_s(job.steps()))
        for before, after in pairwise(attempts_of(job.steps())):
            last = before[-1]
            self.lost_s.append(self._lost_s(last, after[WARM_UP_STEPS - 1 :] or after))
            self.until_beyond_s.append(self._lost_s(last, after))
            self.steps_repeated.append(last.number + 1 - after[0].number)
        for name, seconds in job.phases().items():
            self.phases_s.setdefault(name, []).extend(seconds)

    def _lost_s(self, last: Step, later: list[Step]) -> float:
        reached = next((step for step in later if step.number > last.number), later[-1])
        gained_s = (reached.number - last.number) * self.step_s[-1]
        return round(reached.time_s - last.time_s - gained_s, 1)

    def summary(self) -> dict[str, Any]:
        return {
            "step_s": round(statistics.mean(self.step_s), 3),
            "mean_lost_s": round(statistics.mean(self.lost_s), 1),
            "mean_until_beyond_s": round(statistics.mean(self.until_beyond_s), 1),
            "lost_s": self.lost_s,
            "steps_repeated": self.steps_repeated,
            "compared": self.compared,
            "mean_phases_s": {
                name: round(statistics.mean(seconds), 2) for name, seconds in self.phases_s.items()
            },
        }


@contextlib.contextmanager
def running(arm: str, layout: str, layers: int) -> Iterator[Job]:
    """Start a job, and wait for its first steps. It is stopped when the block ends."""
    with tempfile.TemporaryDirectory(prefix="random-kills-") as folder:
        job = (JobOfNodes if arm == "nodes" else Job)(Path(folder), arm, layout, layers)
        with contextlib.closing(job):
            job.until(lambda steps: len(steps) > WARM_UP_STEPS)
            yield job
            job.finish()


def kill_repeatedly(job: Job, arm: str, kills: list[Kill], span_s: float) -> None:
    if arm != "torchrun":
        time.sleep(SETTLE_S)
    for fraction, rank in kills:
        first_s = attempts_of(job.steps())[-1][0].time_s
        # Waiting for it to catch up would move the kills towards the end of its interval.
        if arm == "torchrun":
            job.kill(rank, first_s + fraction * SAVE_S)
        else:
            job.kill(rank, max(first_s + AFTER_RESTART_S, time.time()) + fraction * span_s)
            job.catch_up()


def turns(layout: str, layers: int) -> list[tuple[float, float]]:
    """Return the step times of the plain and the attached command, in pairs."""
    with running("plain", layout, layers) as plain:
        plain.pause()
        with running("unbroken", layout, layers) as ours:
            ours.pause()
            found = [(plain.take_turn(), ours.take_turn()) for _ in range(TURNS)]
            ours.take_turn(is_last=True)
        plain.take_turn(is_last=True)
    return found


def throughput(layout: str, options: argparse.Namespace) -> dict[str, Any]:
    rounds = [turns(layout, options.layers) for _ in range(options.throughput)]
    pairs = list(chain.from_iterable(rounds))
    plain_s, ours_s = map(statistics.mean, zip(*pairs, strict=True))
    error_s = statistics.stdev(ours - plain for plain, ours in pairs) / len(pairs) ** 0.5
    return {
        "step_s": {"plain": round(plain_s, 3), "unbroken": round(ours_s, 3)},
        "over_plain": round(plain_s / ours_s, 4),
        "standard_error": round(error_s / ours_s, 4),
        "rounds": [
            round(sum(plain for plain, _ in one) / sum(ours for _, ours in one), 4)
            for one in rounds
        ],
    }


def saves(layout: str, options: argparse.Namespace) -> dict[str, Any]:
    """Return how long training waits for each of the Trainer's checkpoints after the first."""
    with running("saving", layout, options.layers) as job:
        job.until(lambda steps: len(steps) > options.saves + 1)
        found = (job.folder / "saves-0").read_text().split()[1 : options.saves + 1]
    return {"save_s": sorted(round(float(seconds), 2) for seconds in found)}


def measure(layout: str, options: argparse.Namespace) -> dict[str, Any]:
    if options.saves:
        return saves(layout, options)
    if options.throughput:
        return throughput(layout, options)
    draw = random.Random(options.seed)
    kills = [
        Kill((part + draw.random()) / options.kills, (part + 1) % RANKS)
        for part in range(options.kills)
    ]
    draw.shuffle(kills)
    found = {arm: Losses() for arm in options.arms}
    for number in range(options.rounds):
        for arm in options.arms:
            with running(arm, layout, options.layers) as job:
                kill_repeatedly(job, arm, kills[number :: options.rounds], options.span)
                found[arm].add(job)
                if arm != "torchrun":
                    job.finish()
                    found[arm].compared += job.comparisons()
    return {arm: losses.summary() for arm, losses in found.items()}


def main() -> None:
    """Print one JSON document."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--layouts", nargs="+", choices=("zero2", "zero3", "fsdp2", "ddp"), default=["zero3", "ddp"]
    )
    parser.add_argument(
        "--arms",
        nargs="+",
        choices=("unbroken", "torchrun", "nodes"),
        default=["unbroken", "torchrun"],
    )
    parser.add_argument("--kills", type=int, default=10)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--layers", type=int, default=19)
    parser.add_argument(
        "--span", type=float, default=SAVE_S, help="in seconds, except for torchrun"
    )
    parser.add_argument("--throughput", type=int, default=0, metavar="ROUNDS")
    parser.add_argument("--saves", type=int, default=0)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    found = {layout: measure(layout, options) for layout in options.layouts}
    print(
        json.dumps(
            {
                "command": " ".join(["python -m bench.recovery.random_kills", *sys.argv[1:]]),
                "cpus": os.cpu_count(),
                **found,
            },
            indent=1,
        )
    )


if __name__ == "__main__":
    main()
