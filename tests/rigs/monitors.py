"""Health monitors without a job, and an isolated network of hosts whose links can
be degraded.
"""

from __future__ import annotations

import contextlib
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgspec
import psutil

from tests.rigs.hardware import write_node
from tests.rigs.hosts import PATH, Network
from tests.rigs.nodes import Cluster
from tests.rigs.paths import SCRIPTS
from unbroken.cluster.health.monitor import NodeMonitor
from unbroken.core.ports import SystemClock
from unbroken.health.job.reports import read_health
from unbroken.health.options import HealthOptions, Placement, Update

RATE_MBIT = 200


class SkippingClock(SystemClock):
    skipped_s = 0.0

    def monotonic(self) -> float:
        return super().monotonic() + self.skipped_s

    def utc(self) -> str:
        return (datetime.now(UTC) + timedelta(seconds=self.skipped_s)).isoformat()


def placement(
    run: Path, index: int, num_nodes: int, master: str = "127.0.0.1", **fields
) -> Placement:
    """A node with one rank."""
    own = {
        "node": f"host{index}",
        "ranks": (index,),
        "first_ranks": tuple(range(num_nodes)),
        "scratch": f"{run}.{index}",
        "folder": str(run),
        "run": (str(run), "main", index),
    }
    return Placement(job="job", index=index, num_nodes=num_nodes, master=master, **own | fields)


class MonitoredJob:
    """The monitors of three nodes in this process, on simulated hardware."""

    def __init__(self, folder, **options):
        self.folder, self.run, self.clock, self.monitors = (
            folder,
            folder / "run",
            SkippingClock(),
            {},
        )
        self.options, self.places = HealthOptions(**options), {}
        self.run.mkdir()
        (self.run / "run.json").touch()
        for index in (2, 1, 0):
            write_node(folder / f"n{index}", 1)
            self.start(index)

    def start(self, index, name=None):
        if index in self.monitors:
            self.monitors[index].close()
        self.places[index] = placement(self.run, index, 3, node=name or f"n{index}", min_nodes=3)
        self.monitors[index] = NodeMonitor(
            self.options, self.places[index], self.clock, self.folder / f"n{index}"
        )

    def sample(self, *failures, without=None):
        self.clock.skipped_s += 300
        for index, monitor in self.monitors.items():
            if index != without:
                monitor.tick(self.places[index], failures)
        health = read_health(str(self.run), "main", 0)
        return health and {
            verdict.node: verdict.state for verdict in health.nodes if verdict.state != "healthy"
        }

    def close(self):
        for monitor in self.monitors.values():
            monitor.close()

    def set_memory_errors(self, index, count):
        (self.folder / f"n{index}/sys/devices/system/edac/mc/mc0/ue_count").write_text(str(count))


@contextlib.contextmanager
def monitor_process(
    options: HealthOptions, place: Placement, prefix=(), module="unbroken.cluster.health"
) -> Iterator[subprocess.Popen]:
    Path(place.run[0], "run.json").touch()
    with subprocess.Popen(
        [*prefix, sys.executable, "-m", module], stdin=subprocess.PIPE, bufsize=0
    ) as process:
        process.stdin.write(msgspec.json.encode(Update(options, place)) + b"\n")
        yield process


def _is_agent(pid: int) -> bool:
    with contextlib.suppress(psutil.Error):
        return "unbroken.agent" in psutil.Process(pid).cmdline()
    return False


class Fabric(contextlib.ExitStack):
    """Three nodes on two switches.

    Node N has the address 10.78.R.(N + 2) on `ethR`. Needs root, iproute2 and nftables.
    """

    MASTER = "10.78.0.2"

    def __enter__(self) -> Fabric:
        with contextlib.ExitStack() as undo:
            logs = Path(undo.enter_context(tempfile.TemporaryDirectory()))
            network = undo.enter_context(Network(logs, {}))
            self._switch = network.head
            self.hosts = [network.add(f"host{node}") for node in range(3)]
            self._ports = [(network.port_of(host), f"to-{host.name}") for host in self.hosts]
            self._run("switch", "ip link add name eth1 up type bridge")
            for node, host in enumerate(self.hosts):
                port = self._ports[node][1]
                wire = (
                    f"ip link add {port} netns {self._switch.init.pid} type veth peer name eth1 "
                    f"netns {host.init.pid}"
                )
                subprocess.run(wire.split(), env={"PATH": PATH}, check=True)
                self._run("switch", f"ip link set {port} master eth1 up")
                self._run(node, f"ip addr add {self.address(node, 1)}/24 dev eth1")
                self._run(node, "ip link set eth1 up")
                for rail in range(2):
                    self._limit(node, rail, RATE_MBIT)
            self.push(undo.pop_all())
        return self

    @staticmethod
    def address(node: int, rail: int) -> str:
        return f"10.78.{rail}.{node + 2}"

    def count_transfers(self, source: int, target: int) -> None:
        """Count the bytes that the agent on `source` sends to `target`, on each rail.

        Its listening ports identify them.
        """
        pid = next(pid for pid, one in self.hosts[source].processes().items() if _is_agent(one.pid))
        ports = re.findall(rf":(\d+) .*pid={pid},", self._run(source, "ss -Hltnp"))
        self._run(source, "nft add table ip sent")
        self._run(source, "nft add chain ip sent out { type filter hook output priority 0 ; }")
        for rail in range(2):
            self._run(
                source,
                f"nft add rule ip sent out ip daddr {self.address(target, rail)} tcp sport {{ "
                f"{','.join(ports)} }} counter",
            )

    def transferred(self, source: int) -> list[int]:
        """Return the counts of `count_transfers`, by rail."""
        return [
            int(count)
            for count in re.findall(r"bytes (\d+)", self._run(source, "nft list table ip sent"))
        ]

    def start_job(self, folder: Path, env: dict[str, str]) -> Cluster:
        """Train on the three nodes, with a snapshot every other step.

        Node N copies those of node N + 1.
        """
        env = env | {"MONITORED_INTERVAL": "2 steps", "MONITORED_UNIT_S": "0.1"}
        script = [SCRIPTS / "monitored_run.py", folder / "run"]
        cluster = self.enter_context(
            Cluster(folder, script, backend="static", workers=1, hosts=self.hosts, env=env)
        )
        for node in range(3):
            cluster.start(node, nodes=3)
        return cluster

    def degrade(self, node: int, rail: int, fault: str) -> None:
        """Drop 5 % of the packets that a node sends ("lossy"), or leave it a tenth of its bandwidth
        ("slow").
        """
        if fault == "slow":
            self._limit(node, rail, RATE_MBIT // 10)
            return
        self._run("switch", "nft add table netdev faults")
        self._run(
            "switch",
            "nft add chain netdev faults loss { type filter hook ingress device "
            f"{self._ports[node][rail]} priority 0 ; }}",
        )
        self._run("switch", "nft add rule netdev faults loss numgen random mod 100 < 5 drop")

    def _limit(self, node: int, rail: int, mbit: int) -> None:
        self._run(
            node, f"tc qdisc replace dev eth{rail} root tbf rate {mbit}mbit burst 128k limit 4m"
        )

    def _run(self, node: int | str, command: str) -> str:
        return (self._switch if node == "switch" else self.hosts[node]).run(*command.split())
