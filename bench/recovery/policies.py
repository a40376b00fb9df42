"""The recovery policies under live SIGKILLs: pauses and throughput beside torchft, and ETTR beside
the simulator's prediction.

    python -m bench.recovery.policies pauses
    python -m bench.recovery.policies ettr

All arms train the demo's GPT with one process per replica, and are measured from outside, by the
times at which rank 0 finishes its steps. A pause is the longest time between two steps around an
event, minus the median step. torchft averages one flat gradient buffer through `Manager.allreduce`,
because its DDP wrapper does not survive a death inside the all-reduce. It detects a death by a
heartbeat timeout, which is set to 200 ms. On one node, unbroken's launcher sees the process exit
and has no such setting.

For ETTR, each unit is padded with sleep to a fixed length, as if it waited for an accelerator: the
speed of CPU steps drifts by more than the error that is to be measured. Kills, regrouping,
transfers and restarts are real.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import platform
import random
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from importlib.metadata import version
from itertools import pairwise
from pathlib import Path
from statistics import fmean, median
from typing import Any, NamedTuple

import unbroken
from unbroken.planner.faults import Fault, Trace
from unbroken.planner.formulas import DAY_S
from unbroken.planner.scenario import build_scenario
from unbroken.planner.simulator import simulate

HEARTBEAT_TIMEOUT_MS = 200
VICTIM = 1
SNAPSHOT_STEPS = 5
PADDED = {"UNIT_S": "0.2", "UNITS_PER_RANK": "2"}
VARIANTS = {
    "async_reweight": {"UNBROKEN_COMPENSATE": "reweight"},
    "async_2_units": {"UNITS_PER_RANK": "2"},
}

COMMON = """
import os, sys, time
folder, samples = sys.argv[1], int(sys.argv[2])
rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
marks = open(f"{folder}/marks", "a", buffering=1)
def mark(step, members):
    marks.write(f"{rank} {os.getpid()} {step} {members} {time.monotonic()}\\n")
import torch
from unbroken.cli.demo.model import ByteGPT
from unbroken.cli.demo.text import ByteWindows, library_text
if ranks <= os.cpu_count():
    os.sched_setaffinity(0, [rank])  # a replica must not inherit the core of a lost one
torch.manual_seed(0)
torch.set_num_threads(1)
model, dataset = ByteGPT(), ByteWindows(library_text())
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
"""

OURS = """
import unbroken
data = unbroken.Batches(dataset, global_batch=samples * ranks)
run = unbroken.Run(f"{folder}/run", model=model, optimizer=optimizer, data=data, units=ranks * int(os.environ.get("UNITS_PER_RANK", 1)))
for batch in run:
    for micro in batch:
        ends_s = time.monotonic() + float(os.environ.get("UNIT_S", 0))
        micro.backward(model(micro.x, micro.y))
        time.sleep(max(0.0, ends_s - time.monotonic()))
    if run.step():
        mark(run.completed, run._session.exchange.world_size)
"""  # noqa: E501

TORCHFT = """
from datetime import timedelta
from torchft import Manager, ProcessGroupGloo
from torchft.checkpointing.pg_transport import PGTransport
def load(state):
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
group = ProcessGroupGloo(timeout=timedelta(seconds=2))
manager = Manager(
    group, load, lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()}, min_replica_size=1, rank=0, world_size=1,
    store_addr="127.0.0.1", store_port=store.port, hostname="127.0.0.1", replica_id=f"replica{rank}_",
    heartbeat_interval=timedelta(milliseconds=50), checkpoint_transport=PGTransport(group, timedelta(seconds=10), torch.device("cpu")),
)
flat = torch.zeros(sum(p.numel() for p in model.parameters()))
for parameter, gradient in zip(model.parameters(), flat.split([p.numel() for p in model.parameters()])):
    parameter.grad = gradient.view_as(parameter)
while True:
    manager.start_quorum()
    flat.zero_()
    x, y = torch.utils.data.default_collate([dataset[i] for i in torch.randint(len(dataset), (samples,)).tolist()])
    model(x, y).backward()
    manager.allreduce(flat).wait()
    if manager.should_commit():
        optimizer.step()
        mark(manager.current_step(), manager.num_participants())
"""  # noqa: E501


class Mark(NamedTuple):
    rank: int
    pid: int
    step: int
    members: int
    at_s: float


class Job:
    """One arm. `arm` is "torchft", a policy or one of `VARIANTS`."""

    def __init__(
        self, arm: str, replicas: int, samples: int, folder: Path, env: dict[str, str]
    ) -> None:
        self.arm, self.replicas, self.folder = arm, replicas, folder
        self.kills_s: list[float] = []
        self.processes: list[subprocess.Popen[bytes]] = []
        self._env = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"} | env
        self._script = [str(folder / "train.py"), str(folder), str(samples)]
        self._marks: list[Mark] = []
        (folder / "train.py").write_text(COMMON + (TORCHFT if arm == "torchft" else OURS))
        (folder / "marks").touch()

    def start(self) -> None:
        if self.arm != "torchft":
            flags = ["--nproc-per-node", str(self.replicas), "--policy", self.arm.partition("_")[0]]
            self._spawn(
                ["-m", "unbroken", "run", *flags, *self._script], **VARIANTS.get(self.arm, {})
            )
            return
        with socket.create_server(("127.0.0.1", 0)) as probe:
            address = f"127.0.0.1:{probe.getsockname()[1]}"
        timeouts = (
            f"quorum_tick_ms=10, join_timeout_ms=5000, heartbeat_timeout_ms={HEARTBEAT_TIMEOUT_MS}"
        )
        server = f"LighthouseServer(bind={address!r}, min_replicas=1, {timeouts})"
        self._spawn(
            [
                "-c",
                f"import time; from torchft._torchft import LighthouseServer; server = {server}; "
                "time.sleep(3600)",
            ]
        )
        self._env["TORCHFT_LIGHTHOUSE"] = f"http://{address}"
        for rank in range(self.replicas):
            self._spawn(self._script, RANK=str(rank), WORLD_SIZE=str(self.replicas))

    def marks(self, rank: int = 0) -> list[Mark]:
        for line in (self.folder / "marks").read_text().split("\n")[len(self._marks) : -1]:
            *numbers, at_s = line.split()
            self._marks.append(Mark(*map(int, numbers), float(at_s)))  # type: ignore[call-arg,arg-type]
        return [mark for mark in self._marks if mark.rank == rank]

    def wait_until_whole(self, steps: int) -> None:
        """Wait until all replicas have finished this many steps since the last kill."""
        since_s = self.kills_s[-1] + 0.1 if self.kills_s else 0.0
        self._wait(
            lambda: (
                sum(m.at_s > since_s and m.members == self.replicas for m in self.marks(VICTIM))
                >= steps
            )
        )

    def kill(self) -> None:
        os.kill(self.marks(VICTIM)[-1].pid, signal.SIGKILL)
        self.kills_s.append(time.monotonic())
        if self.arm == "torchft":
            self._spawn(self._script, RANK=str(VICTIM), WORLD_SIZE=str(self.replicas))

    def step_s(self) -> float:
        """Return the median step with all replicas."""
        return median(
            b.at_s - a.at_s
            for a, b in pairwise(self.marks())
            if a.members == b.members == self.replicas
        )

    def incidents(self) -> Iterator[dict[str, float]]:
        """Yield, for each kill, the pauses at the loss and at the join, and the time until the
        replica was back.
        """
        marks, step_s = self.marks(), self.step_s()
        for kill_s in self.kills_s:
            lost = next(
                i
                for i, m in enumerate(marks)
                if m.at_s > kill_s and (m.members < self.replicas or m.pid != marks[i - 1].pid)
            )
            back = next(i for i in range(lost, len(marks)) if marks[i].members == self.replicas)
            gaps = [b.at_s - a.at_s - step_s for a, b in pairwise([marks[0], *marks])]
            join_s = max(gaps[max(lost + 1, back - 1) : back + 2]) if back > lost else 0.0
            yield {
                "pause_s": gaps[lost],
                "join_pause_s": join_s,
                "absent_s": marks[back].at_s - kill_s,
            }

    def _spawn(self, arguments: list[str], **env: str) -> None:
        with open(self.folder / "log", "ab") as log:
            self.processes.append(
                subprocess.Popen(
                    [sys.executable, *arguments], env=self._env | env, stdout=log, stderr=log
                )
            )

    def _wait(self, condition: Callable[[], bool]) -> None:
        deadline_s = time.monotonic() + 150
        while not condition():
            if time.monotonic() > deadline_s or self.processes[0].poll() is not None:
                raise RuntimeError(
                    f"{self.arm} has stopped:\n{(self.folder / 'log').read_text()[-3000:]}"
                )
            time.sleep(0.1)


@contextlib.contextmanager
def running(arm: str, replicas: int, samples: int, scratch: str, **env: str) -> Iterator[Job]:
    job = Job(arm, replicas, samples, Path(tempfile.mkdtemp(dir=scratch)), env)
    try:
        job.start()
        job.wait_until_whole(5)
        yield job
    finally:
        for process in job.processes:
            process.terminate()
        for process in job.processes:
            process.wait(60)


def inject(job: Job, kills: int, dice: random.Random) -> None:
    """Kill a replica at random moments of a step, each time after the previous one is back."""
    for number in range(kills):
        time.sleep(dice.uniform(0, job.step_s()))
        job.kill()
        job.wait_until_whole(5 + 2 * number)  # the launcher gives up if the same step keeps failing


def survivor_facts(job: Job) -> dict[str, Any]:
    found = unbroken.open(str(job.folder / "run")).certify()
    return {
        "certified": found.certified,
        "steps_lost": found.steps_lost_total,
        "rank_0_processes": len({m.pid for m in job.marks()}),
    }


def pauses(options: argparse.Namespace, scratch: str) -> dict[str, Any]:
    """Measure fault-free steps in rounds of opposite order, and inject the kills in the last."""
    arms, dice, results = options.arms.split(","), random.Random(options.seed), dict[str, Any]()
    steps_s: dict[str, list[float]] = {arm: [] for arm in arms}
    rates: dict[str, list[float]] = {arm: [] for arm in arms}
    for number, arm in enumerate([*reversed(arms), *arms][-options.rounds * len(arms) :]):
        with running(arm, options.replicas, options.samples, scratch) as job:
            first = len(job.marks())
            time.sleep(options.seconds)
            steps_s[arm] += (
                measured_s := [b.at_s - a.at_s for a, b in pairwise(job.marks()[first:])]
            )
            rates[arm].append(1 / fmean(measured_s))
            if number < (options.rounds - 1) * len(arms):
                continue
            inject(job, options.kills, dice)
        incidents = list(job.incidents())
        results[arm] = {
            "step_s": median(steps_s[arm]),
            **{key: median(one[key] for one in incidents) for key in incidents[0]},
        }
        results[arm] |= {"steps_per_s_by_round": rates[arm], "incidents": incidents} | (
            {} if arm == "torchft" else survivor_facts(job)
        )
        print(arm, results[arm], file=sys.stderr, flush=True)
    return {"torchft_heartbeat_timeout_ms": HEARTBEAT_TIMEOUT_MS, **results}


def ettr(options: argparse.Namespace, scratch: str) -> dict[str, Any]:
    """Calibrate each policy on a few kills, predict a campaign with evenly spread faults, and then
    run it.
    """
    dice, results, step_s = random.Random(options.seed), dict[str, Any](), 0.0
    for arm in ("async", "barrier", "shadow"):
        env = PADDED | (
            {"UNBROKEN_SNAPSHOT_EVERY": f"{SNAPSHOT_STEPS} steps"} if arm == "barrier" else {}
        )
        with running(arm, options.replicas, options.samples, scratch, **env) as job:
            inject(job, 4, dice)
            # ETTR is relative to all replicas contributing.
            step_s, calibration = step_s or job.step_s(), list(job.incidents())
            period_s, num_before = options.seconds / options.kills, len(job.kills_s)
            schedule_s = [
                (number + dice.uniform(0, 0.3)) * period_s for number in range(options.kills)
            ]
            first = job.marks()[-1]
            for at_s in schedule_s:
                time.sleep(max(0.0, first.at_s + at_s - time.monotonic()))
                job.wait_until_whole(1)
                job.kill()
            time.sleep(max(0.0, first.at_s + options.seconds - time.monotonic()))
            job.wait_until_whole(1)
        last = [mark for mark in job.marks() if mark.at_s <= first.at_s + options.seconds][-1]
        inputs = _inputs(arm, options.replicas, step_s, job.step_s(), calibration)
        if arm == "barrier":  # the campaign begins some steps after a snapshot
            inputs["unsaved_s"] = first.step % SNAPSHOT_STEPS * step_s
        results[arm] = {
            "ettr": (last.step - first.step) * step_s / (last.at_s - first.at_s),
            "predicted_ettr": _predict(arm, inputs, schedule_s, options.seconds),
            "faults": len(job.kills_s) - num_before,
            "inputs": inputs,
            **survivor_facts(job),
        }
        print(arm, results[arm], file=sys.stderr, flush=True)
    return results


def _inputs(
    arm: str, replicas: int, step_s: float, own_step_s: float, incidents: list[dict[str, float]]
) -> dict[str, float]:
    pause_s, join_s, absent_s = (
        fmean(one[key] for one in incidents) for key in ("pause_s", "join_pause_s", "absent_s")
    )
    inputs = {
        "gpus": replicas,
        "gpus_per_node": replicas,
        "replicas": replicas,
        "step_s": step_s,
        "restart_s": absent_s - own_step_s,
    }
    inputs |= {
        "failure_rate": 0,
        "detect_s": 0,
        "restore_s": 0,
        "stall_s": 0,
        "write_s": 0,
        "requeue_s": 0,
        "recovery_sigma": 0.1,
    }
    if arm == "barrier":
        return inputs | {"interval_s": SNAPSHOT_STEPS * step_s}
    # The simulator accounts for these by itself.
    lost_units_s = step_s / (replicas - 1) if arm == "async" else 0.0
    return inputs | {
        "regroup_s": max(0.0, pause_s - lost_units_s),
        "takeover_s": max(0.0, pause_s),
        "join_s": max(0.0, join_s - lost_units_s),
    }


def _predict(arm: str, inputs: dict[str, float], schedule_s: list[float], wall_s: float) -> float:
    scenario = build_scenario({"days": wall_s / DAY_S}, inputs)
    trace = Trace(
        faults=[Fault(at_s, at_s, 0) for at_s in schedule_s],
        nodes=scenario.nodes,
        span_s=wall_s,
        days=scenario.days,
    )
    return simulate(scenario, arm, replications=100, trace=trace).ettr


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("what", choices=("pauses", "ettr"))
    parser.add_argument(
        "--arms", default="barrier,async,torchft,shadow,async_reweight,async_2_units"
    )
    parser.add_argument("--replicas", type=int, default=3)
    parser.add_argument("--samples", type=int, help="per replica and step")
    parser.add_argument("--kills", type=int)
    parser.add_argument("--seconds", type=float)
    parser.add_argument("--rounds", type=int, choices=(1, 2), default=2)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    defaults = (
        {"samples": 16, "kills": 5, "seconds": 5}
        if options.what == "pauses"
        else {"samples": 2, "kills": 10, "seconds": 60}
    )
    vars(options).update(
        {name: value for name, value in defaults.items() if getattr(options, name) is None}
    )
    machine = {
        "cpus": os.cpu_count(),
        "machine": platform.machine(),
        "torch": version("torch"),
        "load_before": os.getloadavg()[0],
    }
    with tempfile.TemporaryDirectory(prefix="policies-", ignore_cleanup_errors=True) as scratch:
        results = (pauses if options.what == "pauses" else ettr)(options, scratch)
    command = " ".join(["python -m bench.recovery.policies", *sys.argv[1:]])
    print(
        json.dumps(
            {"command": command, "machine": machine, "replicas": options.replicas, **results},
            indent=1,
        )
    )


if __name__ == "__main__":
    main()
