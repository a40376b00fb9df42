"""Read this command's position among the copies that a platform has started.

An operator, `mpirun` or a cloud service runs one command many times, and numbers the copies in
environment variables. The variables do not say what the command does with that number: `RANK` may
be the rank of a Python process, or the `--node-rank` of a torchrun.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping

import msgspec
from msgspec import Struct

from unbroken.core.host.hosts import is_loopback
from unbroken.core.ports import whole_environment

_RANKS = (
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
    ("PMI_RANK", "PMI_SIZE"),
    ("RANK", "WORLD_SIZE"),
)
_NODES = (
    ("PET_NODE_RANK", "PET_NNODES"),
    ("SKYPILOT_NODE_RANK", "SKYPILOT_NUM_NODES"),
    ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS"),
    ("NODE_RANK", "NNODES"),
)


class Copy(Struct, frozen=True):
    """One of `count` copies of a command.

    Attributes:
        is_rank: The platform calls `index` a rank, and not a node.
        master: The address that it gives for the first copy, or "".
    """

    index: int
    count: int
    is_rank: bool = False
    master: str = ""

    def has_rank(self, rank: int, world_size: int, host: str) -> bool:
        """Return True if a process group at `host` spans all copies, and this one has `rank`.

        `host` is the group's MASTER_ADDR. In a hyperparameter sweep, each copy has a group of its
        own instead.
        """
        per_copy, rest = divmod(world_size, self.count)
        if self.count == 1 or rest or per_copy < 1 or rank // per_copy != self.index:
            return False
        if is_loopback(host):
            return self.is_rank and per_copy == 1
        return per_copy == 1 or host == self.master


def own_copy(env: Mapping[str, str] | None = None) -> Copy | None:
    """Return this command's position, or None if no platform has given it one."""
    env = whole_environment() if env is None else env
    master = env.get("MASTER_ADDR") or env.get("PET_MASTER_ADDR", "")
    for names in (*_RANKS, *_NODES):
        index, count = (env.get(name, "") for name in names)
        # With nprocPerNode, a PyTorchJob's WORLD_SIZE counts processes, and its RANK counts pods.
        if names[0] == "RANK" and env.get("PET_NNODES", count) != count:
            continue
        if index.isdecimal() and count.isdecimal() and int(index) < int(count):
            return Copy(int(index), int(count), names in _RANKS, master)
    with contextlib.suppress(KeyError, ValueError, msgspec.MsgspecError):
        hosts = msgspec.json.decode(env["SM_HOSTS"], type=list[str])
        return Copy(hosts.index(env["SM_CURRENT_HOST"]), len(hosts), master=master)
    return None
