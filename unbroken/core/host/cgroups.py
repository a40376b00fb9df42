"""Read the memory, CPU and process limits of the container or job, from cgroups v1 or v2.

The effective limit is the lowest among this group and its visible ancestors. Reclaimable page cache
counts as free; otherwise a container that has just written a checkpoint would look full.

The container runtime enroot shows only the task's own group, and Slurm's limit is on one above it.
That limit is therefore read from Slurm's variables.
"""

from __future__ import annotations

import functools
import io
import math
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass, replace

ROOT = "/sys/fs/cgroup"
MEMBERSHIP = "/proc/self/cgroup"

_NO_LIMIT = 1 << 60
"""Version 1 writes "no limit" as a number of about 2**63."""


@dataclass(frozen=True, kw_only=True)
class Limits:
    """Cgroup limits, or None if unlimited or unreadable.

    `memory_free_bytes` is the headroom of the tightest group.
    """

    memory_bytes: int | None = None
    memory_free_bytes: int | None = None
    processors: float | None = None
    processes_free: int | None = None


def limits(root: str = ROOT, membership: str = MEMBERSHIP) -> Limits:
    """Read this process's cgroup limits."""
    groups = _groups(root, membership)
    quotas = [found for found in map(_processors, _upwards(*groups["cpu"])) if found is not None]
    processes = [found for found in map(_processes, _upwards(*groups["pids"])) if found is not None]
    return replace(
        memory_limits(root, membership),
        processors=min(quotas, default=None),
        processes_free=min(processes, default=None),
    )


@functools.cache
def cpu_quota() -> float:
    """Return how many cores' time this process's group may use, or infinity."""
    return limits().processors or math.inf


def usable_cores() -> float:
    """Return the cores that this process may run on, or its quota if that is lower."""
    return min(len(os.sched_getaffinity(0)), cpu_quota())


def memory_limits(root: str = ROOT, membership: str = MEMBERSHIP) -> Limits:
    """Like `limits`, for the memory alone, which a training process reads again and again."""
    folders = list(_upwards(*_groups(root, membership)["memory"]))
    memory = [found for found in map(_memory, folders) if found is not None]
    if len(folders) == 1 and (granted := _granted_memory(folders[0])):  # as under enroot
        memory.append(granted)
    return Limits(
        memory_bytes=min((limit for limit, _ in memory), default=None),
        memory_free_bytes=min((free for _, free in memory), default=None),
    )


def cpu_seconds(root: str = ROOT, membership: str = MEMBERSHIP) -> float | None:
    """Return the CPU time that the group with the tightest quota has used, or None if there is no
    quota or no count.
    """
    quotas = {
        folder: quota
        for folder in _upwards(*_groups(root, membership)["cpu"])
        if (quota := _processors(folder))
    }
    if not quotas:
        return None
    folder = min(quotas, key=quotas.__getitem__)
    if microseconds := _field(os.path.join(folder, "cpu.stat"), "usage_usec"):
        return microseconds / 1e6
    nanoseconds = _number(os.path.join(folder, "cpuacct.usage"))
    return None if nanoseconds is None else nanoseconds / 1e9


def oom_kills(root: str = ROOT, membership: str = MEMBERSHIP, vmstat: str = "/proc/vmstat") -> int:
    """Count the processes that the kernel's OOM killer has ended in this group or, if the group
    does not say, on the host.
    """
    for folder in _upwards(*_groups(root, membership)["memory"]):
        for name in ("memory.events", "memory.oom_control"):
            if "oom_kill " in kernel_text(os.path.join(folder, name)):
                return _field(os.path.join(folder, name), "oom_kill")
    return _field(vmstat, "oom_kill")


def is_killed_whole(root: str = ROOT, membership: str = MEMBERSHIP) -> bool:
    """Return True if the OOM killer ends all processes of the container, as on Kubernetes."""
    folders = _upwards(*_groups(root, membership)["memory"])
    return any(_number(os.path.join(folder, "memory.oom.group")) for folder in folders)


def kernel_text(path: str) -> str:
    """Return a file of /proc or /sys, or "" if it cannot be read, as after its process's exit."""
    try:
        # Unlike `open`, this passes no hook of an attached job, and builds no buffers.
        with io.FileIO(path) as file:
            return file.readall().decode("ascii", "replace")
    except OSError:
        return ""


def _groups(root: str, membership: str) -> dict[str, tuple[str, str]]:
    """Return the mount point and group path of each controller."""
    return _parse_groups(root, kernel_text(membership))


@functools.lru_cache(4)
def _parse_groups(root: str, membership: str) -> dict[str, tuple[str, str]]:
    mine = {name: (root, "/") for name in ("memory", "cpu", "pids")}
    # A line such as "4:memory:/job" is of version 1, and wins over "0::/job" of version 2.
    for line in membership.splitlines():
        number, _, rest = line.partition(":")
        controllers, _, group = rest.partition(":")
        for name, known in list(mine.items()):
            if name in controllers.split(","):
                mine[name] = (os.path.join(root, name), group)
            elif number == "0" and not controllers and known == (root, "/"):
                mine[name] = (root, group)
    return mine


def _upwards(mount: str, group: str) -> Iterator[str]:
    """Yield the folders of a group and its ancestors, apart from those that are not mounted."""
    parts = [part for part in group.split("/") if part not in ("", ".", "..")]
    for length in range(len(parts), -1, -1):
        folder = os.path.join(mount, *parts[:length])
        if os.path.isdir(folder):
            yield folder


def _memory(folder: str) -> tuple[int, int] | None:
    """Return the memory limit and the unused part of it, in bytes."""
    limit = _number(os.path.join(folder, "memory.max"))
    if limit is None:
        limit = _number(os.path.join(folder, "memory.limit_in_bytes"))
    if limit is None or (used := _used_bytes(folder)) is None:
        return None
    return limit, max(0, limit - used)


def _granted_memory(folder: str) -> tuple[int, int] | None:
    """Like `_memory`, for what Slurm has granted on this node. `folder` is the only visible group.

    The step's other tasks are taken to use as much as this one.
    """
    megabytes = (
        _slurm("MEM_PER_NODE")
        or _slurm("MEM_PER_CPU") * _slurm("CPUS_ON_NODE")
        or _slurm("MEM_PER_GPU") * _slurm("GPUS_ON_NODE")
    )
    # Only the root group of cgroups v1 has `release_agent`, and it counts the whole host's usage.
    if not megabytes or os.path.exists(os.path.join(folder, "release_agent")):
        return None
    limit, used = megabytes << 20, _used_bytes(folder)
    if used is None or used > limit:  # this cluster does not enforce the limit
        return None
    return limit, max(0, limit - used * max(1, _slurm("STEP_TASKS_PER_NODE")))


def _slurm(name: str) -> int:
    """Return the number with which one of Slurm's variables begins, or 0."""
    # Unlike `os.environ`, this is not observed by the fork server and the standbys.
    digits = re.match(rb"\d+", os.environb.get(f"SLURM_{name}".encode(), b""))
    return int(digits[0]) if digits else 0


def _used_bytes(folder: str) -> int | None:
    """Return a group's memory, without the page cache that it can drop."""
    for name, prefix in (("memory.current", ""), ("memory.usage_in_bytes", "total_")):
        if (used := _number(os.path.join(folder, name))) is not None:
            # A file that was read twice is on the active list. Shared memory, such as a slot, is on
            # neither.
            stat = os.path.join(folder, "memory.stat")
            lists = (_field(stat, f"{prefix}{kind}_file") for kind in ("inactive", "active"))
            return max(0, used - sum(lists))
    return None


def _processors(folder: str) -> float | None:
    words = kernel_text(os.path.join(folder, "cpu.max")).split()
    quota = (
        int(words[0])
        if len(words) == 2 and words[0].isdigit()
        else _number(os.path.join(folder, "cpu.cfs_quota_us"))
    )
    period = (
        int(words[1])
        if len(words) == 2 and words[1].isdigit()
        else _number(os.path.join(folder, "cpu.cfs_period_us"))
    )
    return quota / period if quota and period else None


def _processes(folder: str) -> int | None:
    limit = _number(os.path.join(folder, "pids.max"))
    used = _number(os.path.join(folder, "pids.current"))
    return None if limit is None or used is None else max(0, limit - used)


def _number(path: str) -> int | None:
    text = kernel_text(path).strip()  # it may be "max", or -1
    return int(text) if text.isdigit() and int(text) < _NO_LIMIT else None


def _field(path: str, name: str) -> int:
    found = re.search(rf"(?m)^{name} +(\d+)$", kernel_text(path))
    return int(found[1]) if found else 0
