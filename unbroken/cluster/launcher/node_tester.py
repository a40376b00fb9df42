"""Run a node test on this node: one `cluster/node_test.py` for each device, and one result.

The leader asks for the test when the reports of a failure point to no node.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from pathlib import Path
from typing import Literal

from msgspec import Struct

from unbroken.cluster.leader.job_state import NODE_TEST_S, NodeTest, Seat, TestResult
from unbroken.cluster.pool.forked import ForkedProcess, ServerLost
from unbroken.cluster.pool.leftovers import wait_for_exits
from unbroken.cluster.pool.torchrun import Assignment
from unbroken.cluster.pool.workers import Process, WorkerPool
from unbroken.core.launch.attachment import ATTACHMENT
from unbroken.core.ports import Clock
from unbroken.health.files import read_json
from unbroken.worker.forkserver.server import Order

NAME_VARIABLE = "UNBROKEN_NODE_TEST"
MAX_ERROR_CHARS = 200
REAP_S = 5.0


class Report(Struct, frozen=True):
    """The check that a test's worker has reached, and its error."""

    stage: Literal["start", "host", "device", "collective", "passed"]
    error: str = ""


class NodeTester:
    """Runs one test at a time, while the node has no workers.

    Attributes:
        name: The name of the running test, or "".
    """

    def __init__(self, pool: WorkerPool, clock: Clock) -> None:
        self._pool = pool
        self._clock = clock
        self._processes: list[Process] = []
        self._deadline_s = 0.0
        self.name = ""

    @property
    def fds(self) -> list[int]:
        """Become readable when a worker of the test exits."""
        return [process.fd for process in self._processes if process.exit_code() is None]

    def start(self, test: NodeTest, seat: Seat) -> None:
        """Start this node's part. The workers get the variables that the job's own would."""
        self.stop()
        self._pool.warm_up()
        assignment = Assignment(
            index=seat.position,
            num_nodes=seat.num_nodes,
            ranks=seat.ranks,
            world_size=seat.world_size,
            role_rank=seat.ranks[0],
            role_size=seat.world_size,
            store=test.store,
            env={NAME_VARIABLE: f"{test.name}/{seat.group}"},
        )
        self._deadline_s = self._clock.monotonic() + NODE_TEST_S
        self.name = test.name
        for local, env in enumerate(self._pool.environments(assignment)):
            self._path(local).unlink(missing_ok=True)
            env.pop(ATTACHMENT, None)
            self._processes.append(
                self._create(("-m", "unbroken.cluster.node_test", str(self._path(local))), env)
            )

    def result(self) -> TestResult | None:
        """Return the result once there is one, and end the test."""
        reports = [
            read_json(self._path(local), Report) or Report("start")
            for local in range(len(self._processes))
        ]
        is_late = self._clock.monotonic() > self._deadline_s
        has_ended = [
            is_late or report.error or report.stage == "passed" or process.exit_code() is not None
            for report, process in zip(reports, self._processes, strict=True)
        ]
        # These workers have failed before the collective, so no other node can be the cause.
        own = [
            local
            for local, report in enumerate(reports)
            if has_ended[local] and report.stage in ("host", "device")
        ]
        is_computing = any(
            not ended and report.stage != "collective"
            for ended, report in zip(has_ended, reports, strict=True)
        )
        if is_computing or not (own or all(has_ended)):
            return None
        name = self.name
        failed = [reports[local] for local in own] or [
            report for report in reports if report.stage != "passed"
        ]
        self.stop()
        if not failed:
            return TestResult(name)
        error = (
            failed[0].error.partition("\n")[0][:MAX_ERROR_CHARS]
            or f"the check of the {failed[0].stage} did not return"
        )
        is_one_device = len(own) == 1 and failed[0].stage == "device"
        return TestResult(
            name,
            error,
            is_own_fault=bool(own),
            device=self._pool.devices.of(own[0]) or "" if is_one_device else "",
        )

    def stop(self) -> None:
        """Kill the workers of the running test."""
        for process in self._processes:
            process.kill()
        wait_for_exits((process.fd for process in self._processes), REAP_S, self._clock)
        for process in self._processes:
            process.reap()
        self.name = ""
        self._processes = []

    def _path(self, local: int) -> Path:
        return Path(f"{self._pool.links.path}.test-{local}")

    def _create(self, argv: tuple[str, ...], env: dict[str, str]) -> Process:
        server = self._pool.setup.server
        if server is not None and self._pool.can_fork:
            with contextlib.suppress(ServerLost):
                order = Order(argv=argv, env=env, stdout=os.devnull, stderr=os.devnull)
                return Process(ForkedProcess(server.fork(order)))
        command = [sys.executable, "-m", "unbroken.worker", *argv]
        return Process(
            subprocess.Popen(
                command,
                env=env,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
        )
