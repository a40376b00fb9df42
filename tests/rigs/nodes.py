"""Jobs of several nodes on one machine: launchers on loopback, or in network namespaces with host
names of their own.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import psutil

from tests.rigs.launch import fault_environment, start_job
from tests.rigs.ports import reserve_port
from tests.rigs.waiting import wait_for_exit, wait_until
from tests.rigs.warm import CHECKOUT, search_path

TIMEOUT_S = 240
FIRST_ADDRESS = "10.77.0.1"


@contextlib.contextmanager
def namespaces(count: int = 2) -> Iterator[list[str]]:
    """Network namespaces on a bridge in one more namespace, with no route anywhere else."""
    switch, *names = [f"unbroken-{os.getpid()}-{index}" for index in range(count + 1)]
    commands = [f"netns add {switch}", f"-n {switch} link add name hub up type bridge"]
    for index, name in enumerate(names, 1):
        commands += [
            f"netns add {name}",
            f"-n {switch} link add port{index} type veth peer name wire netns {name}",
        ]
        commands += [f"-n {switch} link set port{index} master hub up"]
        commands += [
            f"-n {name} addr add 10.77.0.{index}/24 dev wire",
            f"-n {name} link set wire up",
            f"-n {name} link set lo up",
        ]
    try:
        for command in commands:
            subprocess.run(["ip", *command.split()], check=True)
        yield names
    finally:
        for name in (*names, switch):
            subprocess.run(["ip", "netns", "del", name], check=False)


def signal_all(processes, number: int) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)


class Node:
    """One launcher.

    It has a runtime directory of its own, by which its detached agent is found too.
    """

    def __init__(
        self, folder: Path, args: list[str], env: dict[str, str], command: list[str] | None = None
    ) -> None:
        folder.mkdir()
        self.index = 0
        self._err = folder / "err"
        self._runtime = tempfile.mkdtemp(prefix="ub", dir="/tmp")
        env = env | {"XDG_RUNTIME_DIR": self._runtime}
        if command is None:
            self.process = start_job(*args, env=env, folder=folder)
            return
        env = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": search_path()} | env
        with self._err.open("w") as err:
            self.process = subprocess.Popen(
                [*command, *args],
                env=env,
                cwd=CHECKOUT,
                stdout=err,
                stderr=err,
                start_new_session=True,
            )

    @property
    def stderr(self) -> str:
        return self._err.read_text()

    def agents(self) -> list[psutil.Process]:
        found = psutil.process_iter(["cmdline", "environ"])
        own = [
            one
            for one in found
            if (one.info["environ"] or {}).get("XDG_RUNTIME_DIR") == self._runtime
        ]
        return [one for one in own if "unbroken.agent" in (one.info["cmdline"] or ())]

    def processes(self) -> list[psutil.Process]:
        if self.process.poll() is not None:
            return self.agents()
        launcher = psutil.Process(self.process.pid)
        return [launcher, *launcher.children(recursive=True), *self.agents()]

    def freeze(self) -> set[psutil.Process]:
        """Stop all processes.

        They are listed until no new one appears, because some fork or exit in the meantime.
        """
        frozen: set[psutil.Process] = set()
        while new := [process for process in self.processes() if process not in frozen]:
            signal_all(new, signal.SIGSTOP)
            frozen.update(new)
        return frozen

    def kill(self) -> None:
        """As a power cut does: no process sees another one die."""
        processes = self.freeze()
        signal_all(processes, signal.SIGKILL)
        self.wait()
        wait_for_exit(*(process.pid for process in processes))

    def wait(self) -> int:
        return self.process.wait(TIMEOUT_S)

    def close(self) -> None:
        self.kill()
        print(
            f"--- {self._err}\n{self.stderr}",
            *(log.read_text() for log in Path(self._runtime).glob("*/*.log")),
            sep="\n",
        )
        shutil.rmtree(self._runtime)


class Cluster(contextlib.ExitStack):
    """Starts nodes, and ends them on exit.

    `backend` is "c10d" or "static"; `spaces` are the names of `namespaces()`.
    """

    def __init__(
        self,
        folder: Path,
        script: list,
        *,
        backend="c10d",
        workers=2,
        faults=(),
        spaces=None,
        torchrun=False,
        env=None,
    ) -> None:
        super().__init__()
        self.script, self.port = [str(word) for word in script], reserve_port()
        self._folder, self._backend, self._workers, self._spaces, self._torchrun = (
            folder,
            backend,
            workers,
            spaces,
            torchrun,
        )
        self._fault_log = folder / "faults"
        self._env = fault_environment(faults, self._fault_log) | (env or {})
        self._started: list[Node] = []
        # By node index: a command that runs the launcher inside its namespace.
        self.wrappers: dict[int, list[str]] = {}

    def start(
        self,
        index: int,
        *flags: str,
        nodes: int | str = 2,
        script: list | None = None,
        env: dict | None = None,
    ) -> Node:
        """Start a node. With c10d the first one becomes node 0, so it is waited for."""
        host = FIRST_ADDRESS if self._spaces else "127.0.0.1"
        meeting = {
            "c10d": f"--rdzv-backend c10d --rdzv-endpoint {host}:{self.port}",
            "static": f"--node-rank {index} --master-addr {host} --master-port {self.port}",
        }[self._backend] * (nodes != 1)
        args = [
            *f"--nnodes {nodes} --nproc-per-node {self._workers} {meeting}".split(),
            *flags,
            *map(str, script or self.script),
        ]
        command = [sys.executable, "-m", "torch.distributed.run"] if self._torchrun else None
        if self._spaces:
            enter = [
                "ip",
                "netns",
                "exec",
                self._spaces[index],
                "unshare",
                "--uts",
                "sh",
                "-c",
                f'hostname host{index}; exec "$@"',
                "sh",
            ]
            command = [
                *enter,
                *self.wrappers.get(index, ()),
                sys.executable,
                "-m",
                "unbroken",
                "run",
            ]
        node = Node(
            self._folder / f"launch-{len(self._started)}", args, self._env | (env or {}), command
        )
        node.index = index
        self._started.append(node)
        self.callback(node.close)
        if index == 0 and nodes != 1 and self._backend == "c10d" and not self._torchrun:
            self.until(
                lambda: any(
                    text in node.stderr
                    for text in ("waiting for other nodes", ": ranks ", "as a spare")
                ),
                "node 0 listens",
            )
        return node

    def until(self, condition, what: str) -> None:
        """Wait for a condition, but not after all launchers have exited."""
        wait_until(
            lambda: condition() or all(node.process.poll() is not None for node in self._started),
            what,
            TIMEOUT_S,
        )
        assert condition(), what

    def wait_for_faults(self, count: int) -> dict:
        """Wait until this many faults were injected, and return the last."""
        self.until(
            lambda: self._fault_log.exists() and self._fault_log.read_text().count("\n") >= count,
            f"fault {count}",
        )
        return json.loads(self._fault_log.read_text().splitlines()[count - 1])
