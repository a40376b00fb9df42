"""A live fault campaign: `unbroken run` beside torchrun with DCP, on the same schedule of SIGKILLs.

    python -m bench.recovery.ettr

A short calibration run measures each arm. From it come the fault rate that should leave the
baseline 65 %, each arm's best interval, and the simulator's prediction. Both arms run at the same
time, each on its own half of the cores with one rank per core.

unbroken takes memory snapshots at that interval, and writes checkpoints at its default one. Every
fault kills a worker, none a node.

ETTR is measured from outside: steps gained, times the arm's median step, over the wall time from
its first step on.
"""

from __future__ import annotations

import argparse
import bisect
import contextlib
import json
import os
import platform
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from importlib.metadata import version
from itertools import pairwise
from pathlib import Path
from statistics import fmean, median
from typing import Any, NamedTuple

import numpy as np

from unbroken.planner.faults import Fault, Trace
from unbroken.planner.formulas import DAY_S
from unbroken.planner.policies import policy_for
from unbroken.planner.quantities import Money
from unbroken.planner.scenario import build_scenario
from unbroken.planner.simulator import simulate
from unbroken.planner.strategies import make_plan
from unbroken.reporting.calibration import calibrate
from unbroken.reporting.ledger import read_ledger
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

BASELINE_ETTR = 0.65
CALIBRATION_EVERY = 20

COMMON = """
import os, sys, time
from pathlib import Path
folder, every = Path(sys.argv[1]), int(sys.argv[2])
rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
marks = open(folder / "marks", "a", buffering=1)

def mark(kind, step=0):
    if rank == ranks - 1:
        marks.write(f"{kind} {os.getpid()} {step} {time.monotonic()}\\n")

mark("process")
import torch
from unbroken.cli.demo.model import ByteGPT
from unbroken.cli.demo.text import ByteWindows, library_text
torch.manual_seed(0)
model, dataset = ByteGPT(), ByteWindows(library_text())
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
"""

OURS = """
import unbroken
data = unbroken.Batches(dataset, global_batch=8 * ranks)
run = unbroken.Run(folder / "run", model=model, optimizer=optimizer, data=data, units=ranks, snapshot_every=f"{every} steps")
for batch in run:
    for micro in batch:
        micro.backward(model(micro.x, micro.y))
    if run.step():
        mark("step", run.completed)
"""  # noqa: E501

BASELINE = """
import itertools, shutil
import torch.distributed as dist, torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(model)
torch.manual_seed(rank)

def state():
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer)))

saved = max((int(path.parent.name) for path in folder.glob("*/.metadata")), default=0)
if saved:
    dcp.load(loaded := state(), checkpoint_id=folder / str(saved))
    set_state_dict(model, optimizer, model_state_dict=loaded["model"], optim_state_dict=loaded["optimizer"])
for step in itertools.count(saved + 1):
    x, y = torch.utils.data.default_collate([dataset[i] for i in torch.randint(len(dataset), (8,)).tolist()])
    model(x, y).backward()
    optimizer.step()
    optimizer.zero_grad()
    mark("step", step)
    if step % every == 0:
        dcp.save(state(), checkpoint_id=folder / str(step))
        if rank == 0:
            shutil.rmtree(folder / str(step - 2 * every), ignore_errors=True)
"""  # noqa: E501


@dataclass(frozen=True)
class Arm:
    name: str
    policy: str
    script: str
    launcher: str
    cores: list[int]


class Mark(NamedTuple):
    pid: int
    step: int
    at_s: float


class Job:
    """A running arm, as seen through the lines that its last rank writes."""

    def __init__(self, process: subprocess.Popen[bytes], folder: Path) -> None:
        self.process, self.folder = process, folder
        self.marks: dict[str, list[Mark]] = {"process": [], "step": []}
        self.kills: dict[int, float] = {}
        self._offset = 0

    def read(self) -> None:
        with open(self.folder / "marks") as file:
            file.seek(self._offset)
            for line in file.read().split("\n")[:-1]:
                kind, pid, step, at_s = line.split()
                self.marks[kind].append(Mark(int(pid), int(step), float(at_s)))
                self._offset += len(line) + 1

    def wait_for(self, kind: str) -> Mark:
        """Return the newest mark of this kind, once it comes from a worker that has not been
        killed.
        """
        deadline_s = time.monotonic() + 120
        while self.process.poll() is None and time.monotonic() < deadline_s:
            self.read()
            if self.marks[kind] and self.marks[kind][-1].pid not in self.kills:
                return self.marks[kind][-1]
            time.sleep(0.02)
        raise RuntimeError(f"the job has stopped:\n{(self.folder / 'log').read_text()[-3000:]}")

    def kill(self) -> None:
        """Kill the worker, even if it is still recovering."""
        pid = self.wait_for("process").pid
        os.kill(pid, signal.SIGKILL)
        self.kills[pid] = time.monotonic()

    def durations_s(self, wanted: Callable[[int], bool] = lambda step: True) -> list[float]:
        steps = self.marks["step"]
        return [b.at_s - a.at_s for a, b in pairwise(steps) if a.pid == b.pid and wanted(a.step)]

    def outages_s(self) -> list[float]:
        """Time from each kill until the next step began."""
        step_s, steps = median(self.durations_s()), self.marks["step"]
        return [
            next(m.at_s for m in steps if m.at_s > at_s and m.pid != pid) - at_s - step_s
            for pid, at_s in self.kills.items()
        ]

    def repository(self) -> Repository:
        return Repository.open(DiskTier(str(self.folder / "run")))


@contextlib.contextmanager
def running(arm: Arm, every: int, scratch: str) -> Iterator[Job]:
    folder = Path(tempfile.mkdtemp(dir=scratch))
    (folder / "train.py").write_text(COMMON + arm.script)
    (folder / "marks").touch()
    flags = [
        *arm.launcher.split(),
        "--max-restarts",
        "1000",
        "--nproc-per-node",
        str(len(arm.cores)),
    ]
    # Without the second variable, a restart under torchrun often connects to the addresses of dead
    # processes.
    env = os.environ | {"OMP_NUM_THREADS": "1", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
    os.sched_setaffinity(0, arm.cores)  # of this thread, and so of its children
    with open(folder / "log", "wb") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", *flags, folder / "train.py", folder, str(every)],
            env=env,
            stdout=log,
            stderr=log,
        )
    try:
        job = Job(process, folder)
        job.wait_for("step")
        yield job
        job.wait_for("step")
    finally:
        process.terminate()
        process.wait(60)


def measure(arm: Arm, faults: int, scratch: str) -> dict[str, Any]:
    """Run the calibration.

    For unbroken the inputs come from the run folder, as with `unbroken simulate --from`.
    """
    with running(arm, CALIBRATION_EVERY, scratch) as job:
        for _ in range(faults):
            first = job.wait_for("step")
            while (
                now := job.wait_for("step")
            ).step <= first.step + CALIBRATION_EVERY or now.at_s < first.at_s + 4:
                time.sleep(0.23)
            job.kill()
    if arm.name == "unbroken":
        ledger_s = [incident.outage_s for incident in read_ledger(job.repository()).failures]
        inputs = calibrate(job.repository())
        return {  # the campaign chooses intervals of its own
            "inputs": {name: inputs[name] for name in inputs.keys() - {"interval_s", "snapshot_s"}},
            "outages_s": job.outages_s(),
            "ledger_outages_s": ledger_s,
        }
    step_s = median(job.durations_s())
    write_s = max(0.0, fmean(job.durations_s(lambda step: step % CALIBRATION_EVERY == 0)) - step_s)
    inputs = {
        "gpus": len(arm.cores),
        "step_s": step_s,
        "write_s": write_s,
        "requeue_s": fmean(job.outages_s()),
    }
    return {
        "inputs": inputs | {"detect_s": 0, "read_s": 0, "failure_rate": 0},
        "outages_s": job.outages_s(),
    }


def baseline_crashes_per_day(inputs: dict[str, float]) -> int:
    def is_enough(crashes: int) -> bool:
        return (
            make_plan(build_scenario({"crashes_per_day": crashes}, inputs), Money(1))
            .strategies[0]
            .ettr
            <= BASELINE_ETTR
        )

    return bisect.bisect_left(range(10**6), True, key=is_enough)


def campaign(
    arm: Arm, inputs: dict[str, float], schedule_s: list[float], wall_s: float, scratch: str
) -> dict[str, Any]:
    """Predict one arm, then run it."""
    interval_s = policy_for(
        arm.policy, build_scenario({"crashes_per_day": len(schedule_s) * DAY_S / wall_s}, inputs)
    ).interval_s
    # The simulated job begins with it; the stopwatch starts after it.
    startup_s = inputs["requeue_s"]
    scenario = build_scenario(
        {
            "crashes_per_day": 0,
            "interval_s": interval_s,
            "recovery_sigma": 0.1,
            "days": (startup_s + wall_s) / DAY_S,
        },
        inputs,
    )
    faults = [Fault(startup_s + at_s, startup_s + at_s, 0) for at_s in schedule_s]
    trace = Trace(faults=faults, nodes=scenario.nodes, span_s=scenario.wall_s, days=scenario.days)
    predicted = simulate(scenario, arm.policy, replications=100, trace=trace).productive_s / wall_s

    every = round(interval_s / scenario.step_s)
    with running(arm, every, scratch) as job:
        first = job.wait_for("step")
        for at_s in schedule_s:
            time.sleep(max(0.0, first.at_s + at_s - time.monotonic()))
            job.kill()
        time.sleep(max(0.0, first.at_s + wall_s - time.monotonic()))
    steps = (
        next(
            (m.step - 1 for m in job.marks["step"] if m.at_s > first.at_s + wall_s),
            job.marks["step"][-1].step,
        )
        - first.step
    )
    step_s = median(job.durations_s())
    result = {
        "ettr": steps * step_s / wall_s,
        "predicted_ettr": predicted,
        "steps": steps,
        "step_s": step_s,
        "interval_steps": every,
    }
    result |= {"faults": len(job.kills), "median_outage_s": median(job.outages_s())}
    if arm.name == "unbroken":
        ledger = read_ledger(job.repository())
        result["ledger"] = {"ettr": ledger.ettr, "wall_s": ledger.wall_s, "lost_s": ledger.lost_s}
    return result


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--faults", type=int, default=50)
    parser.add_argument("--calibration-faults", type=int, default=6)
    parser.add_argument(
        "--max-seconds",
        type=float,
        default=630,
        help="raise the fault rate if the campaign would take longer",
    )
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    cores, load = sorted(os.sched_getaffinity(0))[:8], os.getloadavg()[0]
    if not (half := len(cores) // 2):
        parser.error("this needs at least 2 cores")
    arms = [
        Arm("unbroken", "incremental", OURS, "unbroken run", cores[:half]),
        Arm(
            "torchrun_dcp",
            "full",
            BASELINE,
            "torch.distributed.run --standalone --monitor-interval 0.1",
            cores[-half:],
        ),
    ]
    with (
        tempfile.TemporaryDirectory(prefix="ettr-", ignore_cleanup_errors=True) as scratch,
        ThreadPoolExecutor(2) as pool,
    ):
        calibrations = list(
            pool.map(lambda arm: measure(arm, options.calibration_faults, scratch), arms)
        )
        wall_s = min(
            options.max_seconds,
            options.faults * DAY_S / baseline_crashes_per_day(calibrations[1]["inputs"]),
        )
        print(
            f"calibrated; injecting {options.faults} faults in {wall_s:.0f} s",
            file=sys.stderr,
            flush=True,
        )
        schedule_s = sorted(
            np.random.default_rng(options.seed).uniform(0, wall_s, options.faults).tolist()
        )
        results = list(
            pool.map(
                lambda arm, seen: campaign(arm, seen["inputs"], schedule_s, wall_s, scratch),
                arms,
                calibrations,
            )
        )
    document = {
        "command": " ".join(["python -m bench.recovery.ettr", *sys.argv[1:]]),
        "machine": {
            "cpus": os.cpu_count(),
            "machine": platform.machine(),
            "torch": version("torch"),
            "load_before": load,
        },
        "ranks": half,
        "wall_s": wall_s,
        "mtbf_s": wall_s / options.faults,
        "rate_raised_to_fit": wall_s == options.max_seconds,
        **{
            arm.name: result | {"calibration": seen}
            for arm, result, seen in zip(arms, results, calibrations, strict=True)
        },
    }
    print(json.dumps(document, indent=1))


if __name__ == "__main__":
    main()
