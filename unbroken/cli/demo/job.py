"""Launch the demo's training script, and inject external faults."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from unbroken.agent.channel import connect
from unbroken.cli.demo.narrator import Narrator, Tell
from unbroken.cli.demo.story import POWER, PowerLoss
from unbroken.core.errors import GaveUp
from unbroken.core.faults import Fault, Struck, read_strikes, record_strike
from unbroken.core.messages import Hello, Status, StatusReply, Welcome
from unbroken.core.os import descendants, is_alive
from unbroken.core.ports import SystemClock, whole_environment

JOB_TIMEOUT_S = 600.0
QUIET_TIMEOUT_S = 60.0
POLL_S = 0.05
LOG_TAIL_BYTES = 4000


class Job:
    """Runs the demo's script with `unbroken run` on one folder, once or several times, and reports events to `tell`.

    Call `start`, then `finish` or `wait_for_stop`. As a context manager it kills leftover processes. `fault_log` and `output`, which
    captures all launchers and ranks, are written next to the folder.
    """

    def __init__(self, directory: Path, *, steps: int, seed: int, interval: str, tell: Tell) -> None:
        self.directory = directory
        self.fault_log = directory.with_name(f"{directory.name}-faults.jsonl")
        self.output = directory.with_name(f"{directory.name}-output.txt")
        self.narrator = Narrator(directory, self.fault_log, self.output, tell)
        self._script = ["--steps", str(steps), "--seed", str(seed), "--lose-at-most", interval]
        self._clock = SystemClock()
        self._launchers: list[subprocess.Popen[bytes]] = []

    def start(self, ranks: int, faults: Sequence[Fault] = (), nodes: int = 1, policy: str = "barrier") -> None:
        """Start `ranks` workers with this fault plan, divided among `nodes` launchers on loopback."""
        environment = whole_environment() | {
            "UNBROKEN_FAULTS": msgspec.json.encode(list(faults)).decode(),
            "UNBROKEN_FAULT_LOG": str(self.fault_log),
            "OMP_NUM_THREADS": "1",
        }
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        self._launchers = []
        for node in range(nodes):
            flags = ["--policy", policy, "--nnodes", str(nodes), "--nproc-per-node", str(len(range(node, ranks, nodes)))]
            if nodes > 1:
                flags += ["--node-rank", str(node), "--master-addr", "127.0.0.1", "--master-port", str(port)]
            command = [sys.executable, "-m", "unbroken", "run", *flags, "-m", "unbroken.cli.demo.train", str(self.directory), *self._script]
            with open(self.output, "ab") as output:
                self._launchers.append(
                    subprocess.Popen(
                        command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=environment, start_new_session=True
                    )
                )

    def finish(self) -> None:
        """Wait for the job to finish. Raises GaveUp, with the end of its output, if it fails or hangs."""
        self._wait(lambda: all(process.poll() is not None for process in self._launchers), JOB_TIMEOUT_S, "did not end")
        self.narrator.look()
        if code := next((process.returncode for process in self._launchers if process.returncode), 0):
            raise GaveUp(f"the job in {self.directory} ended with exit code {code}; {self._tail()}")

    def wait_for_stop(self) -> Struck:
        """Wait until a "stop" fault has fired. Raises GaveUp if the job ends first."""
        process = self._launchers[0]

        def stopped() -> bool:
            return process.poll() is not None or any(s.action == "stop" for s in read_strikes(str(self.fault_log)))

        self._wait(stopped, JOB_TIMEOUT_S, "did not reach the step where it was to stop")
        if process.poll() is not None:
            raise GaveUp(f"the job in {self.directory} ended too early with exit code {process.returncode}; {self._tail()}")
        return next(s for s in read_strikes(str(self.fault_log)) if s.action == "stop")

    def fail_power(self, stop: Struck, damage: Callable[[Path], str]) -> PowerLoss:
        """Apply `damage` to a stopped job's folder, then kill the launcher, ranks and agent together.

        The agent first finishes persisting and all processes are frozen, so that no newer checkpoint can appear after the damage.
        """
        self._wait(lambda: self._agent()[1] == "idle", QUIET_TIMEOUT_S, "its agent never came to rest")
        agent, _ = self._agent()
        launcher = self._launchers[0].pid
        pids = [launcher, *descendants(launcher), agent]
        try:
            _send(signal.SIGSTOP, pids)
            self.narrator.look()
            self.narrator.tell("strike", damage(self.directory))
            now_s = self._clock.monotonic()
            struck = Struck(at=POWER, step=stop.step, rank=stop.rank, generation=stop.generation, action="kill", time_s=now_s, pid=launcher)
            record_strike(str(self.fault_log), struck)
        finally:
            _send(signal.SIGKILL, pids)
        self._launchers[0].wait(QUIET_TIMEOUT_S)
        self._wait(lambda: not any(map(is_alive, pids)), QUIET_TIMEOUT_S, "some of its processes survived SIGKILL")
        self.narrator.look()
        self.narrator.power = PowerLoss(num_killed=len(pids), noticed_s=self._clock.monotonic())
        return self.narrator.power

    def __enter__(self) -> Job:
        return self

    def __exit__(self, *_: object) -> None:
        """End what is left of launcher and ranks; the agent follows when its last client is gone."""
        for process in self._launchers:
            if process.poll() is None:
                _send(signal.SIGKILL, [*descendants(process.pid), process.pid])
                process.wait(QUIET_TIMEOUT_S)

    def _wait(self, done: Callable[[], bool], timeout_s: float, failure: str) -> None:
        deadline = self._clock.monotonic() + timeout_s
        while not done():
            if self._clock.monotonic() > deadline:
                raise GaveUp(f"the job in {self.directory} {failure} within {timeout_s:.0f} s; {self._tail()}")
            self.narrator.look()
            self._clock.sleep(POLL_S)

    def _agent(self) -> tuple[int, str]:
        """(pid, phase) of the agent."""
        channel = connect(str(self.directory), start=False)
        try:
            channel.send(Hello(role="observer", pid=os.getpid()))
            welcome, _ = channel.receive(QUIET_TIMEOUT_S)
            channel.send(Status())
            reply, _ = channel.receive(QUIET_TIMEOUT_S)
        finally:
            channel.close()
        if not isinstance(welcome, Welcome) or not isinstance(reply, StatusReply):
            raise GaveUp(f"the agent of {self.directory} answered {welcome} and {reply} instead of its state")
        return welcome.pid, reply.phase

    def _tail(self) -> str:
        raw = self.output.read_bytes() if self.output.exists() else b""
        return f"the end of {self.output}:\n{raw[-LOG_TAIL_BYTES:].decode(errors='replace')}"


def _send(sign: int, pids: Sequence[int]) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, sign)
