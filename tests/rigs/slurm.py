"""A real Slurm cluster on the hosts of a private network, with its own munge key.

Each node has two fake GPUs.
"""

from __future__ import annotations

import contextlib
import os
import re
import tempfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from tests.rigs.hosts import TIMEOUT_S, Host, Network, require
from tests.rigs.waiting import wait_until

CONFIG = """
ClusterName=rig
SlurmctldHost=head
SlurmUser=root
# A requeued job is held until its credential expires.
AuthInfo=socket=/run/munge.socket,cred_expire=5
StateSaveLocation=/run/state
SlurmdSpoolDir=/run/spool
SlurmdDebug=fatal
MailProg=/bin/true
MpiDefault=none
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
PriorityType=priority/multifactor
PriorityWeightPartition=10000
SchedulerParameters=sched_interval=1,bf_interval=1,batch_sched_delay=0
SlurmdParameters=config_overrides
ReturnToService=2
GresTypes=gpu
NodeName=n[1-{size}] CPUs=2 Gres=gpu:2
PartitionName=main Nodes=ALL Default=YES
"""


class Slurm:
    """The controller runs on the network's head, as do the commands given to `run`.

    `nodes` are n1, n2 and so on.
    """

    def __init__(self, folder: Path, network: Network, size: int, more_config: str) -> None:
        self._folder, self._network = folder, network
        self.run = network.head.run
        self.nodes: dict[str, Host] = {
            f"n{number}": network.add(f"n{number}") for number in range(1, size + 1)
        }
        (folder / "slurm.conf").write_text(CONFIG.format(size=size) + more_config)
        (folder / "gres.conf").write_text("Name=gpu File=/run/gpu[0-1] Flags=nvidia_gpu_env\n")
        (folder / "munge.key").touch(0o600)
        (folder / "munge.key").write_bytes(os.urandom(128))
        self._start_munge(network.head)
        network.head.start("slurmctld", "-D", "-c")
        for node in self.nodes.values():
            self._start_slurmd(node)
        self.until(
            lambda: (
                self.run("sinfo", "-h", "-p", "main", "-o", "%D %T", check=False) == f"{size} idle"
            ),
            "all nodes are idle",
        )

    def submit(self, *args: str | Path, env: Mapping[str, object] | None = None) -> str:
        """Run sbatch and return the job's id."""
        variables = [f"{name}={value}" for name, value in (env or {}).items()]
        return self.run(
            "env", *variables, "sbatch", "--parsable", f"--output={self._folder}/%j.out", *args
        )

    def output(self, job: str) -> str:
        """Return what a job has printed so far."""
        path = self._folder / f"{job}.out"
        return path.read_text() if path.exists() else ""

    def show(self, kind: str, name: str) -> dict[str, str]:
        """Return the fields of a "job" or a "node"."""
        return dict(
            re.findall(r"(\S+?)=(.*?)(?= \S+=|$)", self.run("scontrol", "show", kind, name), re.M)
        )

    def wait(self, job: str) -> dict[str, str]:
        """Wait until a job has left the queue, and return its fields."""
        self.until(lambda: not self.run("squeue", "-h", "-j", job), f"job {job} ends")
        return self.show("job", job)

    def kill(self, node: str) -> None:
        """Kill a node and mark it down, as the controller would after SlurmdTimeout."""
        self.nodes[node].kill()
        self.run("scontrol", "update", f"NodeName={node}", "State=DOWN", "Reason=killed")

    def boot(self, node: str) -> None:
        """Bring a killed node back."""
        self.nodes[node] = self._network.add(node, address=self.nodes[node].address)
        self._start_slurmd(self.nodes[node])
        self.until(lambda: self.show("node", node)["State"] == "IDLE", f"{node} is back")

    def until(self, condition: Callable[[], object], what: str, job: str = "") -> None:
        """Wait for a condition, but not after `job` has ended."""
        wait_until(
            lambda: condition() or (job and not self.run("squeue", "-h", "-j", job)),
            what,
            TIMEOUT_S,
            every_s=0.25,
        )
        assert condition(), what

    def _start_munge(self, host: Host) -> None:
        files = [f"--{kind}-file=/run/munge.{kind}" for kind in ("log", "pid", "seed")]
        host.run(
            "munged", "--socket=/run/munge.socket", f"--key-file={self._folder}/munge.key", *files
        )

    def _start_slurmd(self, host: Host) -> None:
        self._start_munge(host)
        host.run("umount", "/sys")  # the host's own has no /sys/fs/cgroup, which slurmd looks for
        host.start(
            "sh",
            "-ec",
            "mkdir /run/spool; mknod /run/gpu0 c 1 3; mknod /run/gpu1 c 1 5; exec slurmd -D",
        )


@contextlib.contextmanager
def slurm_cluster(size: int = 4, more_config: str = "") -> Iterator[Slurm]:
    """Start a cluster, and print its logs and the jobs' output on exit."""
    require("slurmctld", "slurmd", "sbatch", "munged")
    with (
        tempfile.TemporaryDirectory(prefix="slurm", dir="/tmp") as name,
        Network(Path(name), {"SLURM_CONF": f"{name}/slurm.conf"}) as net,
    ):
        net.callback(
            lambda: print(
                *(
                    f"--- job {path.stem}\n{path.read_text()}"
                    for path in sorted(Path(name).glob("*.out"))
                ),
                sep="\n",
            )
        )
        yield Slurm(Path(name), net, size, more_config)
