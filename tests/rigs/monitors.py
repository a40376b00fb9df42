"""Health monitors without a job, and an isolated network of namespaces whose links can be degraded."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgspec

from unbroken.cluster.health.options import HealthOptions, Placement, Update
from unbroken.core.ports import SystemClock

RATE_MBIT = 200


class SkippingClock(SystemClock):
    skipped_s = 0.0

    def monotonic(self) -> float:
        return super().monotonic() + self.skipped_s

    def utc(self) -> str:
        return (datetime.now(UTC) + timedelta(seconds=self.skipped_s)).isoformat()


def placement(run: Path, index: int, num_nodes: int, master: str = "127.0.0.1") -> Placement:
    """A node with one rank."""
    run_of_node = (str(run), "main", index)
    return Placement(job="job", index=index, num_nodes=num_nodes, ranks=(index,), master=master, scratch=f"{run}.{index}", run=run_of_node)


@contextlib.contextmanager
def monitor_process(options: HealthOptions, place: Placement, prefix=(), module="unbroken.cluster.health") -> Iterator[subprocess.Popen]:
    Path(place.run[0], "run.json").touch()
    with subprocess.Popen([*prefix, sys.executable, "-m", module], stdin=subprocess.PIPE, bufsize=0) as process:
        process.stdin.write(msgspec.json.encode(Update(options, place)) + b"\n")
        yield process


class Fabric(contextlib.ExitStack):
    """Three nodes on two switches. Node N has the address 10.78.R.(N + 1) on `railR`. Needs root, iproute2 and nftables."""

    MASTER = "10.78.0.1"

    def __enter__(self) -> Fabric:
        with contextlib.ExitStack() as undo:
            for node in ("switch", 0, 1, 2):
                subprocess.run(["ip", "netns", "add", self._space(node)], check=True)
                undo.callback(subprocess.run, ["ip", "netns", "del", self._space(node)], check=False)
                self._run(node, "ip link set lo up")
            for rail in range(2):
                self._run("switch", f"ip link add name switch{rail} up type bridge")
                for node in range(3):
                    peer = f"peer name rail{rail} netns {self._space(node)}"
                    self._run("switch", f"ip link add name port{rail}{node} up master switch{rail} type veth {peer}")
                    self._run(node, f"ip addr add {self.address(node, rail)}/24 dev rail{rail}")
                    self._run(node, f"ip link set rail{rail} up")
                    self._limit(node, rail, RATE_MBIT)
            self.push(undo.pop_all())
        return self

    @staticmethod
    def address(node: int, rail: int) -> str:
        return f"10.78.{rail}.{node + 1}"

    def prefix(self, node: int | str) -> list[str]:
        return ["ip", "netns", "exec", self._space(node)]

    def start_monitors(self, run: Path, interval_s: float) -> None:
        for node in range(3):
            options = HealthOptions(interval_s=interval_s, node=f"host{node}")
            self.enter_context(monitor_process(options, placement(run, node, 3, self.MASTER), self.prefix(node)))

    def degrade(self, node: int, rail: int, fault: str) -> None:
        """Drop 5 % of the packets that a node sends ("lossy"), or leave it a tenth of its bandwidth ("slow")."""
        if fault == "slow":
            self._limit(node, rail, RATE_MBIT // 10)
            return
        self._run("switch", "nft add table netdev faults")
        self._run("switch", f"nft add chain netdev faults loss {{ type filter hook ingress device port{rail}{node} priority 0 ; }}")
        self._run("switch", "nft add rule netdev faults loss numgen random mod 100 < 5 drop")

    def _limit(self, node: int, rail: int, mbit: int) -> None:
        self._run(node, f"tc qdisc replace dev rail{rail} root tbf rate {mbit}mbit burst 128k limit 4m")

    def _space(self, node: int | str) -> str:
        return f"unbroken-fabric-{os.getpid()}-{node}"

    def _run(self, node: int | str, command: str) -> None:
        subprocess.run([*self.prefix(node), *command.split()], check=True)
