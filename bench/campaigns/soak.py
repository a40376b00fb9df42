"""Inject seeded faults into one job, then check that its run is exact and that nothing has leaked.

Two nodes and a spare train on loopback, with one worker each. Node 0's launcher and agent are
spared until the last faults, because leaks show only in processes that live long. Their memory,
descriptors and threads are compared between a quarter of the way and that point.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import random
import re
import signal
import sys
import tempfile
import time
from collections import Counter
from functools import partial
from pathlib import Path

import psutil

import unbroken
from tests.rigs.journals import journal
from tests.rigs.nodes import Cluster, Node, signal_all, start_in_order
from tests.rigs.paths import ROOT
from tests.rigs.torture_runs import SCRIPT, reference
from tests.rigs.waiting import wait_until
from unbroken.core.host.os import is_alive

SIZE = "2:2"
WEIGHTS = {
    "kill a worker": 48,
    "kill a worker twice": 8,
    "kill an agent": 14,
    "pause a node": 22,
    "kill a node": 4,
    "preempt a node": 4,
}
LAST_FAULTS = ("kill an agent", "kill a node", "preempt a node")
"""These end the soak, and hit the node of rank 0."""

SPARE = "waits as a spare"
LEFT_OUT = "is left out"

MAX_GROWTH = {"memory_mb": 8, "descriptors": 0, "threads": 0, "children": 0}


class Soak:
    """A running job, and the faults that can hit it."""

    def __init__(self, cluster: Cluster, run: Path, seed: int) -> None:
        self._cluster, self._run, self._dice = cluster, run, random.Random(seed)
        # New nodes then find the job after the endpoint's node is gone.
        self._flags = [f"--rdzv-conf=lease={run.parent / 'lease'}"]
        self.nodes = start_in_order(cluster, 3, SIZE, *self._flags)
        self.seen: set[psutil.Process] = set()
        self._last_killed = 1
        self.wait_for_training()

    def committed(self) -> int:
        """Return the newest committed step."""
        return (
            max((one.step for one in unbroken.open(self._run).steps()), default=0)
            if (self._run / "run.json").exists()
            else 0
        )

    def wait_for_training(self) -> None:
        """Wait for a checkpoint that is later than any snapshot of the present."""
        before = self.committed()
        self._cluster.until(
            lambda: time.sleep(0.08) or self.committed() > before + 2, "training continues"
        )

    def inject(self, kind: str, *, at_first: bool = False) -> None:
        """Inject one fault at a random moment, and wait until the job trains again."""
        time.sleep(self._dice.uniform(0, 0.1))
        index = int(not at_first)
        # Two kills in a row could set node 0 aside, which ends its agent.
        if kind == "pause a node" or (kind == "kill a worker" and self._last_killed != 0):
            index = self._dice.randrange(2)
        node, worker = wait_until(lambda: self._holder(index), f"rank {index}", 60)
        self.seen.update(psutil.Process(node.process.pid).children(recursive=True))
        if kind.startswith("kill a worker"):
            self._last_killed = index
            worker.kill()
            if kind.endswith("twice"):  # the second time during its recovery
                _, worker = wait_until(
                    lambda: (found := self._holder(index)) and found[1] != worker and found,
                    "a new worker",
                    60,
                )
                time.sleep(self._dice.uniform(0, 0.3))
                signal_all([worker], signal.SIGKILL)
        elif kind == "kill an agent":
            signal_all(wait_until(node.agents, "an agent", 60), signal.SIGKILL)
        elif kind == "pause a node":
            frozen = node.freeze()
            time.sleep(self._dice.uniform(0.1, 0.5))
            signal_all(frozen, signal.SIGCONT)
        else:
            self._replace(node, is_killed=kind == "kill a node")
        self.wait_for_training()

    def usage(self, node: Node) -> dict[str, dict[str, float]]:
        """Return what a node's long-lived processes hold.

        The least of several samples leaves out what is in use only for a moment. A node that is
        still starting has not made its connections to this one.
        """
        self._cluster.until(
            lambda: all(_role(one) or ": ranks " in one.stderr for one in self.nodes), "all nodes"
        )
        processes = {"launcher": psutil.Process(node.process.pid), "agent": node.agents()[0]}
        samples: dict[str, list[tuple[float, ...]]] = {name: [] for name in processes}
        for _ in range(20):
            time.sleep(0.1)
            for name, one in processes.items():
                memory = one.memory_info()
                samples[name].append(
                    (
                        (memory.rss - memory.shared) / 1e6,
                        one.num_fds(),
                        one.num_threads(),
                        len(_settled(one)),
                    )
                )
        return {
            name: dict(zip(MAX_GROWTH, map(min, zip(*found, strict=True)), strict=True))
            for name, found in samples.items()
        }

    def _holder(self, rank: int) -> tuple[Node, psutil.Process] | None:
        for node in self.nodes:
            if node.stderr.rpartition(": ranks ")[2].startswith(f"{rank} to"):
                for child in psutil.Process(node.process.pid).children():
                    with contextlib.suppress(psutil.NoSuchProcess):
                        if SCRIPT in " ".join(child.cmdline()):
                            return node, child
        return None

    def _replace(self, node: Node, *, is_killed: bool) -> None:
        busy = [wait_until(partial(self._holder, rank), f"rank {rank}", 60)[0] for rank in range(2)]
        (third,) = (one for one in self.nodes if one not in busy)
        if _role(third) == LEFT_OUT:  # after kills in a row
            self._start_in_place_of(third, is_killed=True)
            third = self.nodes[-1]
        self._cluster.until(lambda: _role(third) == SPARE, "a spare")
        self._start_in_place_of(node, is_killed=is_killed)

    def _start_in_place_of(self, node: Node, *, is_killed: bool) -> None:
        self.seen.update(node.processes())
        if is_killed:
            node.kill()
        else:
            node.process.send_signal(signal.SIGTERM)
            assert node.wait() == 128 + signal.SIGTERM, node.stderr
        self.nodes.remove(node)
        self.nodes.append(self._cluster.start(1, *self._flags, nodes=SIZE))


def _role(node: Node) -> str:
    """Return what a node without ranks has last said of its place in the job."""
    return ["", *re.findall(f"{SPARE}|{LEFT_OUT}", node.stderr)][-1]


def _settled(process: psutil.Process) -> list[psutil.Process]:
    """Return a process's descendants, without the standby workers, which are forked again when the
    launcher is idle.
    """
    found = []
    for child in process.children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            if child.status() == psutil.STATUS_ZOMBIE or "standby" not in " ".join(child.cmdline()):
                found.append(child)
    return found


def soak(folder: Path, count: int, seed: int, limit_s: float) -> dict[str, object]:
    """Run the soak, and return its result. `problems` is empty if it passed."""
    run, began_s = folder / "run", time.monotonic()
    kinds = random.Random(seed).choices(
        list(WEIGHTS), list(WEIGHTS.values()), k=count - len(LAST_FAULTS)
    )
    env = {"TORTURE_SLEEP": "0.05", "TORTURE_INTERVAL": "2 steps"}
    with Cluster(folder, [ROOT / SCRIPT, run, 10**6], workers=1, env=env, loopback=True) as cluster:
        job = Soak(cluster, run, seed)
        first, early = job.nodes[0], {}
        for number, kind in enumerate(kinds):
            progress = max(number / len(kinds), (time.monotonic() - began_s) / limit_s)
            if progress >= 0.25 and not early:
                early = job.usage(first)
            if progress >= 1:
                del kinds[number:]
                break
            print(
                f"{time.monotonic() - began_s:4.0f} s  fault {number + 1}: {kind}",
                file=sys.stderr,
                flush=True,
            )
            job.inject(kind)
        late = job.usage(first)
        for kind in LAST_FAULTS:
            job.inject(kind, at_first=True)
        job.seen.update(process for node in job.nodes for process in node.processes())
        for node in job.nodes:
            node.process.send_signal(signal.SIGTERM)
        codes = [node.wait() for node in job.nodes]
        alive = lambda: [one.pid for one in job.seen if one.is_running() and is_alive(one.pid)]  # noqa: E731
        with contextlib.suppress(AssertionError):  # agents linger for a moment
            wait_until(lambda: not alive(), "all processes end", 30)
        left = alive()
    reference(folder / "whole", job.committed())
    certificate = unbroken.open(run).certify(folder / "whole")
    growth = {
        name: {what: round(late[name][what] - value, 1) for what, value in found.items()}
        for name, found in early.items()
    }
    problems = [
        f"the {name} gained {found[what]} {what}"
        for name, found in growth.items()
        for what in found
        if found[what] > MAX_GROWTH[what]
    ]
    problems += [f"process {pid} is left" for pid in left] + [
        f"a launcher exited with {code}" for code in codes if code not in (0, 143)
    ]
    problems += (
        []
        if (certificate.grade, certificate.state_root_equal) == ("exact", True)
        else [f"not exact: {certificate.problems}"]
    )
    return {
        "seed": seed,
        "faults": Counter([*kinds, *LAST_FAULTS]),
        "steps": certificate.final_step,
        "starts": sum("loaded_root" in record for record in journal(run)),
        "grade": certificate.grade,
        "growth": growth,
        "processes_seen": len(job.seen),
        "seconds": round(time.monotonic() - began_s),
        "problems": problems,
    }


def main() -> None:
    """Print the result as JSON, and exit with code 1 if it has problems.

    The nodes' logs go to standard error.
    """
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--faults", type=int, default=200)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument(
        "--seconds", type=float, default=float("inf"), help="go to the last faults after this time"
    )
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(sys.stderr):
        result = soak(Path(folder), args.faults, args.seed, args.seconds)
    print(json.dumps(result, indent=1))
    sys.exit(bool(result["problems"]))


if __name__ == "__main__":
    main()
