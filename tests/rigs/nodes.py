"""Jobs of several nodes, on separate hosts that share only a file server."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from operator import itemgetter
from pathlib import Path

import psutil

from tests.rigs.file_server import shared_folder
from tests.rigs.hosts import Host
from tests.rigs.launch import fault_environment, start_job
from tests.rigs.ports import reserve_port
from tests.rigs.waiting import wait_for_exit, wait_until
from tests.rigs.warm import CHECKOUT, WarmProcess, search_path

TIMEOUT_S = 240


class HostProcess:
    """What tests ask of a `Popen(["python", *command])`, for a warm process on a host."""

    def __init__(self, host: Host, command: list[str], env: dict[str, str], folder: Path) -> None:
        (pid_file := folder / "pid").touch()
        env = (
            os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": search_path(), "HOME": "/run"} | env
        )
        enter = ["-m", "tests.rigs.enter_host", host.init.pid, host.user, pid_file]
        outer = WarmProcess([*map(str, enter + command)], env, folder)
        self.poll, self.wait = outer.poll, outer.wait
        wait_until(lambda: pid_file.read_text() or self.poll() is not None, "the start", TIMEOUT_S)
        assert pid_file.read_text(), outer.communicate()[1]
        self.pid = int(pid_file.read_text())

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)


def signal_all(processes, number: int) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)


class Node:
    """One launcher.

    It has a runtime directory of its own, by which its detached agent is found too. `command`
    replaces `unbroken run`. On a `host`, it must begin with this interpreter.
    """

    def __init__(
        self,
        folder: Path,
        args: list[str],
        env: dict[str, str],
        command: list[str] | None = None,
        host: Host | None = None,
    ) -> None:
        folder.mkdir()
        self.index, self.host, self.folder = 0, host, folder
        self._err = folder / "err"
        root = "" if host is None else f"/proc/{host.init.pid}/root"
        self._runtime_here = tempfile.mkdtemp(prefix="ub", dir=f"{root}/tmp")
        self._runtime = self._runtime_here.removeprefix(root)
        env = env | {"XDG_RUNTIME_DIR": self._runtime}
        if host is not None:
            for path in (folder, self._runtime_here):
                os.chown(path, host.user, host.user)
            program = command[1:] if command else ["-m", "unbroken", "run"]
            self.process = HostProcess(host, [*program, *args], env, folder)
            return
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
            *(log.read_text() for log in Path(self._runtime_here).glob("*/*.log")),
            sep="\n",
        )
        shutil.rmtree(self._runtime_here, ignore_errors=True)


class Cluster(contextlib.ExitStack):
    """Starts nodes, and ends them on exit.

    Node N runs without privileges on the host `hostN`. Until the exit, `folder` is on their file
    server, and the nodes see no other file of the test.

    Args:
        backend: "c10d" or "static".
        hosts: Use these, and no file server.
        loopback: Run all launchers on this host, which needs no root. That is for `make test`, for
            benchmarks, and for tests with a server of their own.
    """

    def __init__(
        self,
        folder: Path,
        script: list,
        *,
        backend="c10d",
        workers=2,
        faults=(),
        hosts=(),
        loopback=False,
        torchrun=False,
        env=None,
    ) -> None:
        super().__init__()
        self.script, self.port = [str(word) for word in script], reserve_port()
        self._folder, self._backend, self._workers = folder, backend, workers
        self._torchrun, self._is_loopback = torchrun, loopback
        self._hosts = dict(enumerate(hosts))
        self._faults, self._env = faults, env or {}
        self._struck: dict[str, Node] = {}
        self._started: list[Node] = []
        if not (loopback or hosts):
            self.server = self.enter_context(shared_folder(folder))
            self._folder = self.server.network.folder

    def host(self, index: int) -> Host:
        """Return a node's host. It is booted if it is not running."""
        old = self._hosts.get(index)
        if old is None or old.process.poll() is not None:
            self._hosts[index] = self.server.add_host(f"host{index}", address=old and old.address)
        return self._hosts[index]

    def start(
        self,
        index: int,
        *flags: str,
        nodes: int | str = 2,
        script: list | None = None,
        env: dict | None = None,
    ) -> Node:
        """Start a node. With c10d the first one becomes node 0, so it is waited for."""
        host = "127.0.0.1" if self._is_loopback else self.host(0).address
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
        node = self.launch(index, args, env, command)
        if index == 0 and nodes != 1 and self._backend == "c10d" and not self._torchrun:
            self.until(
                lambda: any(
                    text in node.stderr
                    for text in ("waiting for other nodes", ": ranks ", "as a spare")
                ),
                "node 0 listens",
            )
        return node

    def launch(
        self, index: int, args: list, env: dict | None = None, command: list[str] | None = None
    ) -> Node:
        """Start a node with exactly these arguments."""
        folder = self._folder / f"launch-{len(self._started)}"
        env = fault_environment(self._faults, folder / "faults") | self._env | (env or {})
        host = None if self._is_loopback else self.host(index)
        node = Node(folder, [*map(str, args)], env, command, host)
        node.index = index
        self._started.append(node)
        self.callback(node.close)
        return node

    def until(self, condition, what: str) -> None:
        """Wait for a condition, but not after all launchers have exited."""
        wait_until(
            lambda: condition() or all(node.process.poll() is not None for node in self._started),
            what,
            TIMEOUT_S,
            every_s=0.005 if self._is_loopback else 0.1,
        )
        assert condition(), what

    def wait_for_faults(self, count: int) -> dict:
        """Wait until this many faults were injected, and return the last.

        Its `pid` is the one that this process sees, or None if that process has left its host.
        """
        self.until(lambda: len(self._fault_lines()) >= count, f"fault {count}")
        line = self._fault_lines()[count - 1]
        fault, host = json.loads(line), self._struck[line].host
        if host is not None:
            fault["pid"] = getattr(host.processes().get(fault["pid"]), "pid", None)
        return fault

    def _fault_lines(self) -> list[str]:
        """The hosts' monotonic clocks differ, so the steps give the order."""
        for node in self._started:
            with contextlib.suppress(FileNotFoundError):
                lines = (node.folder / "faults").read_text().split("\n")[:-1]
                self._struck |= dict.fromkeys(lines, node)
        return sorted(
            self._struck, key=lambda line: itemgetter("generation", "step")(json.loads(line))
        )


def start_in_order(cluster, count, size, *flags, envs=None):
    """Start launchers so that the first ones get the ranks.

    Returns the members by index, then the spares.
    """
    members = int(size.split(":")[1])

    def start(index):
        return cluster.start(index, *flags, nodes=size, env=envs and envs[index])

    nodes = [start(index) for index in range(members)]
    cluster.until(lambda: all(": ranks " in node.stderr for node in nodes), "the first round")
    spares = [start(index) for index in range(members, count)]
    cluster.until(lambda: all("waits as a spare" in node.stderr for node in spares), "spares")
    return sorted(nodes, key=lambda node: node.stderr.partition(": ranks ")[2][0]) + spares


@contextlib.contextmanager
def frozen(nodes):
    processes = nodes[0].freeze()
    yield
    signal_all(processes, signal.SIGCONT)


@contextlib.contextmanager
def lost_packets(nodes, pairs):
    """Silently drop what node `source` sends to node `target`, for each pair, by addressing it to a
    network card that does not exist.
    """

    def neighbours(action, *more):
        for source, target in pairs:
            address = nodes[target].host.address
            nodes[source].host.run("ip", "neigh", action, address, "dev", "eth0", *more)

    neighbours("replace", "lladdr", "02:00:00:00:00:ff")
    yield
    neighbours("delete")


@contextlib.contextmanager
def unplugged(network, node):
    """Take a node's link down at the switch."""
    network.head.run("ip", "link", "set", network.port_of(node.host), "down")
    yield
    network.head.run("ip", "link", "set", network.port_of(node.host), "up")
