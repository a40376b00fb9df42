"""Measure the time lost to a dead worker, a dead node and a silent node: `unbroken run` beside
torchrun and NVIDIA's ft_launcher.

    python -m bench.recovery.restart_time [--layers 56] [--trials 3] [--failures worker node silent]
        [--arms ...] [--add-to FILE]

Each layer adds 12.6 MB of state. Rank 1 of 2 fails once a save has finished, so no step is
recomputed. For "worker", both ranks are on one node. Otherwise each has its own node, a third node
waits as a spare, and all processes of rank 1's node get SIGKILL or SIGSTOP. Nodes are launchers on
loopback. The time lost runs from the failure to the end of the next step, minus the duration of a
usual step.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import json
import os
import platform
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import torch

from bench.recovery.restart_time_job import WIDTH
from unbroken.cli.demo.story import read_accounts
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier
from unbroken.worker.standby.parking import TITLE

NODE_TIMEOUT_S = 4
"""For unbroken and torchrun. ft_launcher's is fixed at 15 s."""

ARMS = {
    "unbroken_standby": "unbroken run --standby 1",
    "unbroken": "unbroken run",
    "torchrun": "torch.distributed.run --monitor-interval 0.1",
    "ft_launcher": (
        "nvidia_resiliency_ext.fault_tolerance.launcher --ignore-missing-fault-tol-cfg "
        "--monitor-interval 0.1"
    ),
}
FAILURES = ("worker", "node", "silent")
TIMEOUT_S = 600


@dataclass(frozen=True)
class Job:
    """What to train, and when it fails. The benchmark ends it after `steps`."""

    layers: int
    steps: int = 5
    save_every: int = 4
    kill_after: int = 4

    @property
    def state_bytes(self) -> int:
        return self.layers * WIDTH * (WIDTH + 1) * 12

    def script(self, arm: str, folder: Path) -> list[Any]:
        """Return the workers' command line."""
        loop = "run" if arm.startswith("unbroken") else "dcp"
        steps = self.steps + 100  # the job's end must not disturb its last timed step
        return [
            Path(__file__).with_name("restart_time_job.py"),
            loop,
            folder,
            self.layers,
            steps,
            self.save_every,
            self.kill_after,
        ]


class Launchers(contextlib.ExitStack):
    """The nodes of one job.

    Each has a runtime directory of its own, by which its processes are found. All are killed on
    exit.
    """

    def __init__(
        self, arm: str, failure: str, script: Callable[[Path], list[Any]], *flags: str
    ) -> None:
        super().__init__()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="recovery")))
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        size = (
            "--nnodes 1 --nproc-per-node 2"
            if failure == "worker"
            else "--nnodes 2:2 --nproc-per-node 1"
        )
        common = (
            f"{ARMS[arm]} {size} --max-restarts 3 --rdzv-backend c10d --rdzv-endpoint "
            f"127.0.0.1:{port} --local-addr 127.0.0.1"
        )
        self._command = [sys.executable, "-m", *common.split(), *flags]
        self._keep_alive = (
            f",keep_alive_interval=1,keep_alive_max_attempt={NODE_TIMEOUT_S}"
            if arm == "torchrun"
            else ""
        )
        self._script = list(map(str, script(self.folder)))
        self._nodes: dict[str, subprocess.Popen[bytes]] = {}
        self.callback(self._end)

    def start(self) -> None:
        """Start one more node. The first hosts the rendezvous."""
        (home := self.folder / f"node{len(self._nodes)}").mkdir(0o700)
        # Without a store of its own, a restart under torchrun meets the addresses of dead processes
        # in about half of the runs.
        env = {
            "OMP_NUM_THREADS": "1",
            "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
            "XDG_RUNTIME_DIR": str(home),
            "TMPDIR": str(home),
        }
        env |= {
            "UNBROKEN_NODE_TIMEOUT_S": str(NODE_TIMEOUT_S),
            "UNBROKEN_FAILURE_DOMAIN": home.name,
            "GLOO_SOCKET_IFNAME": "lo",
        }
        command = [
            *self._command,
            "--rdzv-conf",
            f"is_host={int(not self._nodes)}{self._keep_alive}",
            *self._script,
        ]
        with home.with_suffix(".log").open("wb") as log:
            self._nodes[str(home)] = subprocess.Popen(
                command, env=os.environ | env, stdout=log, stderr=log
            )

    def processes(self, home: str = "") -> list[psutil.Process]:
        """Return the processes of one node, or of all."""
        homes = {home} if home else self._nodes.keys()
        return [
            one
            for one in psutil.process_iter(["environ"])
            if (one.info["environ"] or {}).get("XDG_RUNTIME_DIR") in homes
        ]

    def signal(self, number: int, home: str = "") -> None:
        """Signal a node as a power cut would: no process sees another one die."""
        processes = self.processes(home)
        for sig in (signal.SIGSTOP, number):
            for process in processes:
                with contextlib.suppress(psutil.Error):
                    process.send_signal(sig)

    def until(self, condition: Callable[[], Any], what: str) -> None:
        """Wait for a condition.

        Raises RuntimeError with the launchers' output if it does not come true.
        """
        deadline_s = time.monotonic() + TIMEOUT_S
        while not condition():
            if time.monotonic() > deadline_s or next(iter(self._nodes.values())).poll() is not None:
                logs = [
                    f"--- {log.name}\n{log.read_text(errors='replace')[-3000:]}"
                    for log in sorted(self.folder.glob("*.log"))
                ]
                raise RuntimeError("\n".join([f"waited in vain for {what}", *logs]))
            time.sleep(0.1)

    def is_idle(self) -> bool:
        """Return True if the job uses less than a third of a core for half a second."""
        processes = self.processes()
        with contextlib.suppress(psutil.Error):
            before = sum(sum(one.cpu_times()[:2]) for one in processes)
            time.sleep(0.5)
            return bool(sum(sum(one.cpu_times()[:2]) for one in processes) - before < 0.15)
        return False

    def standbys(self, step: int) -> list[psutil.Process]:
        """Return the hot standbys that hold this step."""
        titled = [
            one
            for one in psutil.process_iter(["cmdline"])
            if " ".join(one.info["cmdline"] or ()).startswith(TITLE)
        ]
        return [
            one
            for one in set(titled) & set(self.processes())
            if " ".join(one.cmdline()).strip().endswith(f"step {step}")
        ]

    def _end(self) -> None:
        while self.processes():
            self.signal(signal.SIGKILL)
            time.sleep(0.1)
        for process in self._nodes.values():
            process.wait()


def run_job(
    arm: str, job: Job, failure: str = "worker"
) -> tuple[list[list[float]], dict[str, float]]:
    """Run one job.

    Returns each step's start and end in seconds after the failure, and other measurements.
    """
    shared_before, found = psutil.virtual_memory().shared, {}
    with Launchers(arm, failure, partial(job.script, arm)) as nodes:
        folder, is_ours = nodes.folder, arm.startswith("unbroken")

        def settle_at_gate(step: int, saved: int) -> None:
            if is_ours:
                nodes.until(
                    lambda: any(commit.step == saved for commit in repository(folder).visible()),
                    "the checkpoint",
                )
            if arm == "unbroken_standby":
                nodes.until(
                    lambda: len(nodes.standbys(saved)) == (1 if failure == "worker" else 3),
                    "the hot standbys",
                )
            os.sync()
            nodes.until(nodes.is_idle, "an idle job")
            (folder / f"gate-{step}-0.open").touch()

        for _ in range(1 if failure == "worker" else 2):
            nodes.start()
        nodes.until(lambda: len(list(folder.glob("gate-1-?"))) == 2, "the first step")
        if failure != "worker":
            nodes.start()
        settle_at_gate(1, 0)
        (folder / "gate-1-1.open").touch()
        nodes.until(
            lambda: len(list(folder.glob(f"gate-{job.kill_after}-?"))) == 2,
            "the steps before the failure",
        )
        settle_at_gate(job.kill_after, job.kill_after)
        nodes.until(nodes.is_idle, "rank 0 to wait for rank 1")
        if is_ours:
            found["snapshot_memory_over_state"] = (
                psutil.virtual_memory().shared - shared_before
            ) / job.state_bytes
        for standby in nodes.standbys(job.kill_after)[:1]:
            found["standby_memory_over_state"] = standby.memory_full_info().uss / job.state_bytes
        pid, home = json.loads((folder / f"gate-{job.kill_after}-1").read_text())
        victims = [psutil.Process(pid)] if failure == "worker" else nodes.processes(home)
        failed_s = time.monotonic()
        for sig in (signal.SIGSTOP, signal.SIGKILL)[: 1 + (failure != "silent")]:
            for victim in victims:
                victim.send_signal(sig)
        (folder / f"gate-{job.kill_after}-1.open").touch()
        nodes.until(
            lambda: (folder / "steps").read_text().count("\n") >= job.steps,
            "the steps after the failure",
        )
        steps = [
            [at - failed_s for at in json.loads(line)]
            for line in (folder / "steps").read_text().splitlines()
        ]
        events = read_accounts(repository(folder))[1].events if is_ours else []
        found |= {
            f"{name}_at_s": at - failed_s
            for event in events
            if event.name in ("recovery", "start")
            for name, at in event.at.items()
        }
    return steps, found


def repository(folder: Path) -> Repository:
    """Open the job's run."""
    return Repository.open(DiskTier(str(folder / "run")))


def trial(arm: str, failure: str, job: Job) -> dict[str, Any]:
    """Return what one failure cost, and when each phase of the recovery ended."""
    steps, found = run_job(arm, job, failure)
    usual = statistics.median(end - began for began, end in steps[1:] if end < 0)
    began, end = next(step for step in steps if step[1] > 0)
    found |= {
        "step_at_s": began,
        "first_step_s": end - began,
        "usual_step_s": usual,
        "lost_s": end - usual,
    }
    return {"state_bytes": job.state_bytes, "failure": failure, "arm": arm} | {
        name: round(value, 3) for name, value in found.items()
    }


def summary(trials: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the median time lost by size, failure and arm, and the faster peer's as a multiple of
    the hot standby's.
    """
    groups: dict[str, dict[str, list[float]]] = {}
    for one in trials:
        groups.setdefault(f"{one['failure']}, {one['state_bytes'] / 1e6:.0f} MB", {}).setdefault(
            one["arm"], []
        ).append(one["lost_s"])
    medians = {
        name: {arm: round(statistics.median(lost), 3) for arm, lost in arms.items()}
        for name, arms in groups.items()
    }
    for lost in medians.values():
        if (
            peers := [lost[arm] for arm in ("torchrun", "ft_launcher") if arm in lost]
        ) and "unbroken_standby" in lost:
            lost["faster_peer_over_standby"] = round(min(peers) / lost["unbroken_standby"], 2)
    return medians


def main() -> None:
    """Print the results as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--layers", type=int, nargs="+", default=[56])
    parser.add_argument("--trials", type=int, default=3)
    parser.add_argument("--failures", nargs="+", choices=FAILURES, default=FAILURES)
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=list(ARMS))
    parser.add_argument(
        "--add-to", type=Path, help="a results file, to which each trial is added as it ends"
    )
    args = parser.parse_args()
    if "ft_launcher" in args.arms and not importlib.util.find_spec("nvidia_resiliency_ext"):
        parser.error(
            "ft_launcher is not installed: use `make bench NAME=recovery`, or change --arms"
        )
    trials = (
        json.loads(args.add_to.read_text())["trials"]
        if args.add_to and args.add_to.exists()
        else []
    )
    machine = {
        "cpus": os.cpu_count(),
        "machine": platform.machine(),
        "python": platform.python_version(),
        "torch": torch.__version__,
    }
    document: dict[str, Any] = {
        "machine": machine,
        "launchers": ARMS,
        "node_timeout_s": NODE_TIMEOUT_S,
    }
    for layers in args.layers * args.trials:
        for failure in args.failures:
            for arm in args.arms:
                trials.append(trial(arm, failure, Job(layers)))
                print(trials[-1], file=sys.stderr, flush=True)
                document |= {"lost_s": summary(trials), "trials": trials}
                if args.add_to:
                    args.add_to.write_text(json.dumps(document, indent=1) + "\n")
    print(json.dumps(document, indent=1))


if __name__ == "__main__":
    main()
