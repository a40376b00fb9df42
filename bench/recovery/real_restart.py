"""Measure how long a kill stops a fine-tuning job with a real set-up, with and without hot
standbys, beside the plain command's start.

    python -m bench.recovery.real_restart [--arms default hot two_nodes ...] [--kills 6] [--seed 0]

The unchanged Trainer script tokenizes 8 MB of text and loads SmolLM2-135M, which has 1.6 GB of
state under ZeRO 3 on two CPU ranks. Each step also sleeps for 2 s. A random rank is killed at a
random moment of a step. The job is *stopped* from then until its next step begins.

On a small machine, standbys get the CPUs only while the steps sleep. The arm "hot" waits for that,
and ends with one more kill while they start. Its time lost, and that of "default", runs until the
job is ready for the next kill and has its usual speed. The other arms pause the job until then, to
save time.

The plain command runs last. Every step of every arm with its model must have its weights. A restore
is compared with one thread for each rank that copies its bytes into touched memory and hashes them.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path
from statistics import mean, median
from typing import Any, NamedTuple

import numpy as np
import psutil
from huggingface_hub import snapshot_download

from bench.recovery.random_kills import ENVIRONMENT, RANKS, TIMEOUT_S, Job, attempts_of
from tests.rigs.nodes import Node
from tests.rigs.paths import ROOT
from tests.rigs.ports import reserve_port
from unbroken.core.codec.digest import digest
from unbroken.reporting.ledger import read_ledger
from unbroken.reporting.restarts import STAGES
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
EMBEDDING_PARAMETERS = 28_311_552
LAYER_PARAMETERS = 3_540_096
# A pause is no hang.
VARIABLES = ENVIRONMENT | {"TOKENIZERS_PARALLELISM": "false", "UNBROKEN_HANG_TIMEOUT": "10m"}

LEARN_S = 25.0
"""The fork server gets this long to learn the imports."""


class Arm(NamedTuple):
    """How the job runs. It has `standbys` processes that wait, and a third node is a spare."""

    standbys: int = RANKS
    nodes: int = 1
    text_mb: float = 8
    saves_data: bool = False
    layers: int = 30

    @property
    def state_bytes(self) -> int:
        """The weights and two moments, in float32."""
        return 12 * (EMBEDDING_PARAMETERS + self.layers * LAYER_PARAMETERS)


ARMS = {
    "default": Arm(standbys=0),
    "hot": Arm(),
    "two_nodes": Arm(nodes=2),
    "early_wait": Arm(saves_data=True),
    "long_set_up": Arm(text_mb=64),
    # Three nodes with the whole model and their standbys would need more than 24 GB.
    "spare": Arm(standbys=3 * RANKS, nodes=3, text_mb=1, layers=4),
    "twice_the_size": Arm(standbys=0, text_mb=1, layers=68),
}


class FineTuning(Job):
    """The job of one arm, or the plain command.

    With a spare, every second kill takes the whole node, which comes back as the next spare.
    """

    def __init__(self, folder: Path, model: str, arm: Arm, *, is_attached: bool) -> None:
        self.folder = folder
        self.arm = arm
        self.killed_s = []
        self.launched_s = time.time()
        tools = Path(sys.executable).parent
        self._script = [
            str(ROOT / "bench/recovery/real_restart_job.py"),
            str(folder),
            model,
            str(arm.text_mb),
            str(arm.saves_data),
            str(arm.layers),
        ]
        self._command = [
            f"{tools}/torchrun",
            "--standalone",
            "--local-addr=127.0.0.1",
            f"--nproc-per-node={RANKS}",
        ]
        if arm.nodes > 1:
            self._command[1:] = [
                f"--nnodes={RANKS}:{RANKS}",
                "--rdzv-backend=c10d",
                f"--rdzv-endpoint=127.0.0.1:{reserve_port()}",
            ]
        if is_attached:
            flags = ["--standby=hot"] if arm.standbys else []
            self._command[:0] = [
                f"{tools}/unbroken",
                "run",
                "--attach",
                str(folder / "run"),
                *flags,
                "--",
            ]
        self._nodes: list[Node] = []
        self.add_nodes()

    def add_nodes(self) -> None:
        while sum(node.process.poll() is None for node in self._nodes) < self.arm.nodes:
            self._nodes.append(
                Node(
                    self.folder / f"node-{len(self._nodes)}", self._script, VARIABLES, self._command
                )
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
        if self.arm.nodes <= RANKS or len(self.killed_s) % 2:
            os.kill(pid, signal.SIGKILL)
            return
        lost = next(
            node for node in self._nodes if pid in (process.pid for process in node.processes())
        )
        lost.freeze()
        self.killed_s[-1] = time.time()
        lost.kill()
        self.process = next(node.process for node in self._nodes if node.process.poll() is None)

    def restart(self, rank: int) -> None:
        """Kill a rank, and wait until the next attempt's first step begins."""
        self.killed_s.append(time.time())
        self._strike(rank)
        self.until(lambda _: len(self.began_s()) > len(self.killed_s))

    def wait_for_standbys(self, *titles: str) -> None:
        deadline_s = time.monotonic() + TIMEOUT_S
        while (
            sum(
                any(f"hot standby{title}" in line for title in titles)
                for line in self._command_lines()
            )
            < self.arm.standbys
        ):
            assert self.process.poll() is None and time.monotonic() < deadline_s, self.log[-3000:]
            time.sleep(1)

    def _command_lines(self) -> Iterator[str]:
        for node in self._nodes:
            with contextlib.suppress(psutil.Error):
                yield from (
                    " ".join(one.cmdline())
                    for one in psutil.Process(node.process.pid).children(recursive=True)
                )

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Hold the job before its next step."""
        os.mkfifo(pause := self.folder / "pause")
        with pause.open("wb"):
            pause.unlink()
            yield

    def began_s(self) -> list[float]:
        """Return when each attempt's first step began."""
        marks = [
            line.rsplit(maxsplit=2) for line in (self.folder / "phases-0").read_text().splitlines()
        ]
        return [float(time_s) for name, time_s, _ in marks if name == "engine and restore"]

    def stages_s(self, kills: int) -> dict[str, float]:
        """Return the mean time in each stage of `unbroken report`."""
        incidents = read_ledger(Repository.open(DiskTier(str(self.folder / "run")))).incidents
        found = [one.stages_s for one in incidents[:kills] if one.stages_s]
        return {name: round(mean(one[name] for one in found), 2) for name in STAGES if found}

    def weights(self) -> set[tuple[int, str]]:
        return {
            (rank, line)
            for rank in range(RANKS)
            for line in (self.folder / f"weights-{rank}").read_text().splitlines()
        }


@contextlib.contextmanager
def running(model: str, arm: Arm, *, is_attached: bool = True) -> Iterator[FineTuning]:
    with tempfile.TemporaryDirectory(prefix="real-restart-") as folder:
        job = FineTuning(Path(folder), model, arm, is_attached=is_attached)
        with contextlib.closing(job):
            job.until(lambda _: (job.folder / "phases-0").exists() and bool(job.began_s()))
            yield job


def kill_after_pauses(job: FineTuning, kills: int, draw: random.Random) -> dict[str, Any]:
    for number in range(kills):
        with job.paused():
            step_s = job.steps()[-1].time_s - job.began_s()[-1]
            job.add_nodes()
            job.wait_for_standbys(" with", " before")
            if not job.arm.standbys and not number:
                time.sleep(LEARN_S)
        time.sleep(draw.random() * step_s)
        job.restart(draw.randrange(RANKS))
    job.until(lambda steps: len(attempts_of(steps)) > kills)
    return {}


def kill_while_training(job: FineTuning, kills: int, draw: random.Random) -> dict[str, Any]:
    """A usual step is one between the moment at which the standbys are ready and the kill."""
    usual_s, spans = [], []
    for number in range(kills + 1):
        job.wait_for_standbys(" with")
        count = len(job.steps())
        job.until(lambda steps, count=count: len(steps) >= count + 2)
        ready, following = job.steps()[count : count + 2]
        usual_s.append(following.time_s - ready.time_s)
        if number:
            spans.append((attempts_of(job.steps())[-2][-1], ready))
        if number < kills or job.arm.standbys:
            job.kill(draw.randrange(RANKS), time.time() + draw.random() * usual_s[-1])
    step_s = mean(usual_s)
    lost_s = [
        ready.time_s - last.time_s - (ready.number - last.number) * step_s for last, ready in spans
    ]
    found = {
        "step_s": round(step_s, 2),
        "lost_s": [round(seconds, 1) for seconds in lost_s],
        "mean_lost_s": round(mean(lost_s), 1),
    }
    if job.arm.standbys:
        job.wait_for_standbys("")
        job.kill(draw.randrange(RANKS), time.time() + draw.random() * usual_s[-1])
        found["stopped_while_standbys_start_s"] = round(job.began_s()[-1] - job.killed_s[-1], 2)
    return found


def measure(job: FineTuning, name: str, kills: int, draw: random.Random) -> dict[str, Any]:
    kill = kill_while_training if name in ("hot", "default") else kill_after_pauses
    more = kill(job, kills, draw)
    first_s, *later_s = job.began_s()
    stopped_s = [
        began_s - killed_s for killed_s, began_s in zip(job.killed_s, later_s, strict=True)
    ][:kills]
    return {
        "first_start_s": round(first_s - job.launched_s, 1),
        "stopped_s": [round(seconds, 2) for seconds in stopped_s],
        "mean_stopped_s": round(mean(stopped_s), 2),
        "steps_repeated": [
            before[-1].number + 1 - after[0].number
            for before, after in pairwise(attempts_of(job.steps()))
        ],
        "mean_stages_s": job.stages_s(kills),
        **more,
    }


def copy_and_hash_s(size_bytes: int) -> float:
    def of_rank(_: int) -> float:
        source, target = np.ones((2, size_bytes // RANKS), np.uint8)
        seconds = []
        for _ in range(5):
            began_s = time.perf_counter()
            target[:] = source
            digest(target.data)
            seconds.append(time.perf_counter() - began_s)
        return median(seconds)

    with ThreadPoolExecutor(RANKS) as pool:
        return max(pool.map(of_rank, range(RANKS)))


def first_starts_s(model: str) -> dict[str, list[float]]:
    """Start the plain and the attached command in turn."""
    found: dict[str, list[float]] = {"plain": [], "attached": []}
    for name in [*found] * 3:
        with running(model, ARMS["default"], is_attached=name == "attached") as job:
            found[name].append(round(job.began_s()[0] - job.launched_s, 1))
    return found


def main() -> None:
    """Print one JSON document."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=list(ARMS))
    parser.add_argument("--kills", type=int, default=6)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    model = snapshot_download(
        MODEL, allow_patterns=["config.json", "tokenizer*.json", "model.safetensors"]
    )
    draw = random.Random(options.seed)
    found, weights, last_step = {}, {}, 4
    for name in options.arms:
        with running(model, ARMS[name]) as job:
            found[name] = measure(job, name, options.kills, draw)
            weights[name] = job.weights()
            last_step = max(last_step, job.steps()[-1].number + 1)
        found[name]["copy_and_hash_s"] = round(copy_and_hash_s(ARMS[name].state_bytes), 3)
        print(name, found[name], file=sys.stderr)
    starts_s = first_starts_s(model)
    print("first starts", starts_s, file=sys.stderr)
    with running(model, Arm(), is_attached=False) as plain:
        for step in range(last_step):
            plain.until(lambda steps, step=step: len(steps) > step)
        start_s = median(starts_s["plain"])
        for name, result in found.items():
            result["plain_start_over_stop"] = round(start_s / result["mean_stopped_s"], 1)
            if ARMS[name].layers == plain.arm.layers:
                result["has_plain_bits"] = weights[name] <= plain.weights()
    found["first_starts_s"] = starts_s
    print(
        json.dumps(
            {
                "command": " ".join(["python -m bench.recovery.real_restart", *sys.argv[1:]]),
                "cpus": os.cpu_count(),
                **found,
            },
            indent=1,
        )
    )


if __name__ == "__main__":
    main()
