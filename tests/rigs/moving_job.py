"""An unchanged, attached job on loopback whose nodes are drained, preempted, lost and added."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import signal
import statistics
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from typer.testing import CliRunner

from tests.rigs.nodes import Cluster, Node
from tests.rigs.paths import SCRIPTS
from unbroken.cli.app import app
from unbroken.health.drains import read_roster

SCRIPT = SCRIPTS / "unmodified/slow_set_up.py"
NOTICE_PATH = "/spot/instance-action"
TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]


class Step(NamedTuple):
    time_s: float
    number: int
    rank: int
    bits: str


class Move(NamedTuple):
    """What a change of nodes has cost.

    Attributes:
        trained_s: From the event to the old workers' last step.
        stop_s: From there to the next step, less a usual step.
        is_hidden: All new workers had loaded their model before that last step.
    """

    trained_s: float
    stop_s: float
    is_hidden: bool
    repeated_steps: int


class Metadata(BaseHTTPRequestHandler):
    """A mock of AWS. `server.notices` has the time of each node's preemption."""

    def do_GET(self) -> None:
        at_s = self.server.notices.get(self.path.split("/")[1])
        if at_s is None:
            self.wfile.write(b"HTTP/1.0 404 Not Found\r\n\r\n")
            return
        when = datetime.fromtimestamp(at_s, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        body = json.dumps({"action": "terminate", "time": when})
        self.wfile.write(f"HTTP/1.0 200 OK\r\n\r\n{body}".encode())


def steps_in(text: str) -> list[Step]:
    found = re.findall(r"^STEP (\d+) (\w+) (\d+) (\S+)\n", text, re.MULTILINE)
    return sorted(Step(float(at), int(step), int(rank), bits) for step, bits, rank, at in found)


class MovingJob:
    """Nodes of one rank, named n0, n1 and so on. Create it with `moving_job`."""

    def __init__(self, cluster: Cluster, folder: Path, words: list[str], metadata) -> None:
        self.run = folder / "run"
        self.nodes: dict[str, Node] = {}
        self._cluster, self._words, self._metadata = cluster, words, metadata

    def until(self, condition: Callable[[], object], what: str) -> None:
        """Look rarely, because each look reads all output, on the cores that the job uses."""
        self._cluster.until(lambda: condition() or time.sleep(0.3), what)

    def add(self) -> str:
        """Start one more node, and return its name."""
        name = f"n{len(self.nodes)}"
        url = f"http://127.0.0.1:{self._metadata.server_port}/{name}{NOTICE_PATH}"
        env = {"UNBROKEN_HEALTH_NODE": name, "UNBROKEN_HEALTH_PREEMPTION_URL": url}
        self.nodes[name] = self._cluster.launch(len(self.nodes), self._words, env)
        return name

    def name_of(self, index: int) -> str:
        """Return the node that has this rank."""
        last = {name: steps_in(node.stderr)[-1:] for name, node in self.nodes.items()}
        return max(
            (steps, name) for name, steps in last.items() if steps and steps[0].rank == index
        )[1]

    @property
    def said(self) -> str:
        return "".join(node.stderr for node in self.nodes.values())

    def steps(self) -> list[Step]:
        """Return those of rank 0."""
        return [step for step in steps_in(self.said) if step.rank == 0]

    def train(self, count: int) -> None:
        target = len(self.steps()) + count
        self.until(lambda: len(self.steps()) >= target, f"{count} more steps")

    def wait_for_spare(self) -> None:
        def has_spare() -> bool:
            drained = {path.stem for path in self.run.glob("health/drains/*.json")}
            roster = read_roster(self.run, time.time())
            return any(one.index is None and one.node not in drained for one in roster)

        self.until(has_spare, "a spare")

    def kill_worker(self, name: str) -> None:
        pids = re.findall(r"^PID (\d+) ", self.nodes[name].stderr, re.MULTILINE)
        os.kill(int(pids[-1]), signal.SIGKILL)

    def drain(self, name: str, *flags: str) -> None:
        result = CliRunner().invoke(app, ["drain", str(self.run), name, "--wait=0", *flags])
        assert "still has its ranks" in result.output or not result.exit_code, result.output

    def preempt(self, name: str, notice_s: float) -> None:
        """Give a notice, and kill the node when it has left the job or its time is up."""
        at_s = self._metadata.notices[name] = time.time() + notice_s
        node = self.nodes[name]
        self.until(
            lambda: time.time() > at_s or "this node is drained" in node.stderr,
            "the end of the notice",
        )
        node.kill()

    def measure(self, event: Callable[[], object]) -> Move:
        """Cause a change of nodes, and wait until the new workers train."""
        step_s = statistics.median(b.time_s - a.time_s for a, b in pairwise(self.steps()))
        began_s, old = time.time(), self._newest_worker()[0]
        event()

        def has_moved() -> bool:
            loaded_s, steps = self._newest_worker()
            return loaded_s != old and len(steps) >= 3

        self.until(has_moved, "the new workers' steps")
        first, steps = self._newest_worker()[1][0], self.steps()
        loaded_s = re.findall(r"^LOADED \d+ (\S+)\n", self.said, re.MULTILINE)
        last = steps[steps.index(first) - 1]
        return Move(
            trained_s=round(last.time_s - began_s, 1),
            stop_s=round(first.time_s - last.time_s - step_s, 1),
            is_hidden=max(map(float, loaded_s)) < last.time_s,
            repeated_steps=last.number + 1 - first.number,
        )

    def _newest_worker(self) -> tuple[float, list[Step]]:
        """Return when the newest worker of rank 0 had loaded its model, and its steps."""
        workers = [
            text for node in self.nodes.values() for text in node.stderr.split("\nLOADED ")[1:]
        ]
        return max((float(text.split()[1]), steps_in(text)) for text in workers if text[:2] == "0 ")


def plain_bits(
    folder: Path, stack: str, num_steps: int, *arguments: str
) -> dict[tuple[int, int], str]:
    """Return the digests of the plain command on three ranks, by step and rank."""
    script = [SCRIPT, stack, folder / "plain", f"--steps={num_steps}", *arguments]
    (folder / "plain").mkdir()
    with Cluster(folder / "plain", script, workers=3, torchrun=True, loopback=True) as cluster:
        node = cluster.start(0, "--standalone", "--local-addr", "127.0.0.1", nodes=1)
        assert node.wait() == 0
        return {(step.number, step.rank): step.bits for step in steps_in(node.stderr)}


def assert_plain_bits(job: MovingJob, folder: Path, stack: str, *arguments: str) -> None:
    steps = steps_in(job.said)
    plain = plain_bits(folder, stack, max(step.number for step in steps), *arguments)
    assert [step for step in steps if step.bits != plain[step.number, step.rank]] == []


@contextlib.contextmanager
def moving_job(
    folder: Path,
    stack: str,
    *arguments: str,
    nodes: str = "3:3",
    flags: Sequence[str] = (),
    below: str = "",
    env: dict[str, str] | None = None,
) -> Iterator[MovingJob]:
    """Start three nodes, and wait for their first steps.

    The command is the script itself, or else runs `below` "torchrun" or a "shell".
    """
    with (
        ThreadingHTTPServer(("127.0.0.1", 0), Metadata) as metadata,
        Cluster(folder, [], env=env, loopback=True) as cluster,
    ):
        metadata.notices = {}
        threading.Thread(target=metadata.serve_forever, args=(0.05,), daemon=True).start()
        cluster.callback(metadata.shutdown)
        words = ["--nnodes", nodes, "--nproc-per-node", "1", "--rdzv-backend", "c10d"]
        words += ["--rdzv-endpoint", f"127.0.0.1:{cluster.port}"]
        words += [str(SCRIPT), stack, str(folder / "out"), *arguments]
        if below:
            words = ["--", *TORCHRUN, *words]
        if below == "shell":
            words = ["--", "sh", "-c", f"{shlex.join(words[1:])} && echo done"]
        own = ["--attach", str(folder / "run"), *["--loops"] * (stack == "loop"), *flags]
        job = MovingJob(cluster, folder, own + words, metadata)
        for _ in range(3):
            job.add()
        job.train(3)
        yield job
