"""The checks of `unbroken doctor`, as pure functions from a measurement to a finding.

`examine.py` passes each the result of a probe. For example, `open_files(512)` returns a warning
whose remedy is to raise `ulimit -n`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final

from unbroken.core.host.hosts import Timeouts
from unbroken.core.host.nccl import Rdma
from unbroken.core.host.os import NETWORK_FILE_SYSTEMS
from unbroken.core.interpreter.floors import FLOORS, too_old
from unbroken.core.limits import HANG_FLOOR_S, PACK_BYTES
from unbroken.core.readable.amounts import size
from unbroken.health.doctor.findings import Finding, judged

GIB: Final = 1 << 30
ENOUGH_SHM_BYTES = GIB
"""Enough for a few loader workers with image batches. Containers default to 64 MiB."""

MIN_OPEN_FILES, GOOD_OPEN_FILES = 256, 1024
GOOD_PROCESSES = 512
SLOW_SYNC_S = 0.1
SLOW_WRITE_BYTES_PER_S = 50 << 20
SLOW_NAME_S = 1.0
ENOUGH_RETRY_S = 100
"""NCCL_IB_TIMEOUT=22 gives 120 s, and the default 30 s."""

SANE_YEARS = range(2025, 2100)
TORCH_FROM, TORCH_BELOW = FLOORS["torch"], (3, 0)
MIN_PYTHON = (3, 10)


def python(version: tuple[int, ...], system: str) -> Finding:
    """Check the interpreter and the platform."""
    seen = f"Python {'.'.join(map(str, version))} on {system}"
    if system != "Linux":
        return judged(
            "python", seen, problem="runs need Linux; reading commands may work elsewhere"
        )
    return judged(
        "python",
        seen,
        problem=""
        if version >= MIN_PYTHON
        else f"use Python {'.'.join(map(str, MIN_PYTHON))} or newer",
    )


def packages(versions: Mapping[str, str | None], has_jax: bool = False) -> Finding:
    """Check the installed packages. The version of a missing one is None."""
    seen = ", ".join(f"{name} {version or 'missing'}" for name, version in versions.items())
    missing = [name for name, version in versions.items() if version is None]
    if missing == ["torch"] and has_jax:
        return judged(
            "packages",
            seen,
            warning=(
                "JAX loops work without torch. `unbroken run` and `export` need 'unbroken[torch]'"
            ),
        )
    if missing:
        extra = "unbroken[torch]" if missing == ["torch"] else "unbroken"
        return judged(
            "packages", seen, problem=f"pip install '{extra}' brings {', '.join(missing)}"
        )
    number = tuple(
        int(part) for part in (versions.get("torch") or "").split(".")[:2] if part.isdigit()
    )
    if len(number) == 2 and number < TORCH_FROM:
        return judged("packages", seen, problem=too_old("torch", versions["torch"]))
    fits = len(number) == 2 and number < TORCH_BELOW
    return judged(
        "packages",
        seen,
        warning="" if fits else "tested with torch 2.6 and newer, below 3: install one of these",
    )


def gpus(names: Sequence[str], driver: str, nccl: str | None) -> Finding:
    """Name NVIDIA's GPUs, their driver, and the NCCL that torch brings."""
    models = ", ".join(f"{count} x {name}" for name, count in Counter(names).items())
    return judged(
        "GPUs",
        f"{models or 'none'}; driver {driver}; NCCL {nccl or 'is not from a wheel'}",
        warning="" if names else "the driver finds no GPU: check `nvidia-smi`",
    )


def threads(cores: int, quota: float | None, asked: str) -> Finding:
    """Check the usable CPUs, the container's quota and OMP_NUM_THREADS ("" if unset)."""
    share = (
        f", of which the container gets {quota:g}" if quota is not None and quota < cores else ""
    )
    seen = f"{cores} cores{share}; OMP_NUM_THREADS {f'is {asked}' if asked else 'is not set'}"
    usable = min(cores, quota or cores)
    if asked and not (asked.isdigit() and int(asked) > 0):
        return judged(
            "threads",
            seen,
            problem="set OMP_NUM_THREADS to a whole number of at least 1, or unset it",
        )
    if asked and int(asked) > usable:
        return judged(
            "threads",
            seen,
            warning=(
                "more threads than cores slow each other down: set it to at most "
                f"{max(1, int(usable))}"
            ),
        )
    if usable < 1:
        return judged(
            "threads", seen, warning="less than one core: snapshots and training share it"
        )
    return judged("threads", seen)


def memory(total_bytes: int, available_bytes: int, limit_bytes: int | None) -> Finding:
    """Memory of the host, and the container's limit."""
    limit = f", the container's limit is {size(limit_bytes)}" if limit_bytes is not None else ""
    seen = (
        f"{size(available_bytes)} of {size(total_bytes)} available{limit}; a run needs two "
        "snapshots of each rank besides training"
    )
    return judged(
        "memory",
        seen,
        warning="" if available_bytes >= GIB else "less than 1 GiB is left: stop other processes",
    )


def shared_memory(total_bytes: int | None, free_bytes: int) -> Finding:
    """Check the size of /dev/shm, which DataLoader workers use. Snapshots do not."""
    if total_bytes is None:
        return judged(
            "/dev/shm",
            "not there",
            warning="loader workers need it: mount a tmpfs there, or use num_workers=0",
        )
    seen = (
        f"{size(free_bytes)} of {size(total_bytes)} free; only loader workers use it, snapshots "
        "do not"
    )
    remedy = (
        "loader workers die of a bus error when it is full: docker run --shm-size=8g, or "
        "num_workers=0"
    )
    return judged("/dev/shm", seen, warning="" if free_bytes >= ENOUGH_SHM_BYTES else remedy)


def memory_files(error: str) -> Finding:
    """Check for sealed memory files, which hold the snapshots."""
    remedy = (
        "snapshots need memfd_create: use Linux 3.17 or newer, and allow that call in the container"
    )
    return judged(
        "memory files", error or "can be made, sealed and mapped", problem=remedy if error else ""
    )


def open_files(soft: int | None) -> Finding:
    """Check `ulimit -n`. Here and in the checks below, a limit of None means unlimited."""
    seen = "no limit" if soft is None else f"at most {soft}"
    few = soft is not None and soft < GOOD_OPEN_FILES
    remedy = f"ulimit -n {4 * GOOD_OPEN_FILES} before the start"
    return judged(
        "open files",
        seen,
        problem=remedy if soft is not None and soft < MIN_OPEN_FILES else "",
        warning=remedy if few else "",
    )


def file_size(limit_bytes: int | None) -> Finding:
    """Check `ulimit -f`. A pack file has up to `PACK_BYTES`, and a journal keeps growing."""
    if limit_bytes is None:
        return judged("file size", "no limit")
    seen = f"at most {size(limit_bytes)} per file"
    remedy = "ulimit -f unlimited before the start: packs and journals need room"
    return judged(
        "file size", seen, problem=remedy if limit_bytes < 2 * PACK_BYTES else "", warning=remedy
    )


def address_space(limit_bytes: int | None) -> Finding:
    """Check `ulimit -v`."""
    remedy = "ulimit -v unlimited: torch maps far more than it uses"
    return judged(
        "address space",
        "no limit" if limit_bytes is None else size(limit_bytes),
        warning=remedy if limit_bytes is not None else "",
    )


def locked_memory(limit_bytes: int | None, fabrics: Sequence[str]) -> Finding:
    """Check `ulimit -l`. It matters only if the host has RDMA devices, which `fabrics` names."""
    seen = ("no limit" if limit_bytes is None else f"at most {size(limit_bytes)}") + (
        f"; {', '.join(fabrics)}" if fabrics else ""
    )
    remedy = "ulimit -l unlimited: collectives over InfiniBand pin memory"
    return judged(
        "locked memory", seen, warning=remedy if fabrics and limit_bytes is not None else ""
    )


def processes(limit: int | None, container_free: int | None) -> Finding:
    """Check `ulimit -u`, and how many more processes the container allows."""
    lowest = min((number for number in (limit, container_free) if number is not None), default=None)
    seen = "no limit" if lowest is None else f"at most {lowest} processes and threads"
    remedy = (
        "raise ulimit -u, or the container's pids limit: each rank and each loader worker has "
        "several threads"
    )
    return judged(
        "processes", seen, warning=remedy if lowest is not None and lowest < GOOD_PROCESSES else ""
    )


def core_dumps(soft_bytes: int | None, pattern: str) -> Finding:
    """Check `ulimit -c`. `pattern` is the kernel's setting for where it puts core dumps."""
    if soft_bytes == 0:
        return judged("core dumps", "off")
    seen = (
        f"on, {'no limit' if soft_bytes is None else 'up to ' + size(soft_bytes)}, to "
        f"{pattern or 'core'}"
    )
    return judged(
        "core dumps",
        seen,
        warning="a crashed rank dumps all its memory, which delays the restart: run ulimit -c 0",
    )


def signals(blocked: Sequence[str], ignored: Sequence[str]) -> Finding:
    """Signals that this process was started with blocked or ignored; workers inherit that."""
    needed = ("SIGTERM", "SIGUSR1", "SIGINT", "SIGCHLD")
    wrong = [f"{name} is blocked" for name in needed if name in blocked]
    wrong += [f"{name} is ignored" for name in ("SIGTERM", "SIGCHLD") if name in ignored]
    remedy = (
        "start from a shell that does not block or ignore them: asking a run to stop would have "
        "no effect"
    )
    return judged("signals", ", ".join(wrong) or "none blocked", problem=remedy if wrong else "")


def clock(year: int, newest_file_ahead_s: float) -> Finding:
    """Check this host's year, and that the folder's file server has the same time.

    `newest_file_ahead_s` is the timestamp of a file that was just written, minus the local time.
    """
    seen = f"the year is {year}" + (
        f", the folder's clock differs by {newest_file_ahead_s:+.0f} s"
        if abs(newest_file_ahead_s) > 1
        else ""
    )
    if year not in SANE_YEARS:
        return judged(
            "clock",
            seen,
            warning=(
                "set the clock: times in checkpoints and TLS certificates depend on it, training "
                "does not"
            ),
        )
    return judged(
        "clock",
        seen,
        warning="synchronise the clocks of the host and the file server"
        if abs(newest_file_ahead_s) > 60
        else "",
    )


def fork_safety(dropped: Mapping[str, str], error: str) -> Finding:
    """Check the fork server's report on the modules that it would import."""
    if error:
        return judged(
            "warm start",
            error,
            warning="workers are started without the fork server, seconds later after each failure",
        )
    seen = (
        "; ".join(f"{name} is left out: {why}" for name, why in dropped.items())
        or "all preloaded modules can be forked"
    )
    return judged(
        "warm start",
        seen,
        warning="leave it out of --preload, or see why it starts threads when imported"
        if dropped
        else "",
    )


def loopback(addresses: Sequence[str], error: str) -> Finding:
    """Check that `localhost` resolves and accepts connections, because ranks meet there."""
    if error:
        return judged(
            "loopback",
            error,
            problem="the loopback interface must be up (ip link set lo up) and allow connections",
        )
    right = any(address.startswith("127.") or address == "::1" for address in addresses)
    remedy = "add `127.0.0.1 localhost` to /etc/hosts: local ranks connect through it"
    return judged(
        "loopback",
        f"localhost is {', '.join(addresses) or 'unknown'}",
        problem="" if right else remedy,
    )


def host_name(name: str, addresses: Sequence[str], seconds: float) -> Finding:
    """Whether the host's own name can be resolved, and how fast: torch asks for it."""
    seen = f"{name} is {', '.join(addresses) or 'unknown'} ({seconds * 1000:.0f} ms)"
    remedy = (
        f"add `127.0.0.1 {name}` to /etc/hosts: an unknown or slowly found name delays each start"
    )
    return judged(
        "host name", seen, warning=remedy if not addresses or seconds > SLOW_NAME_S else ""
    )


def runtime_folder(path: str, error: str) -> Finding:
    """Report the folder for the agents' sockets and logs, or why it cannot be used."""
    return judged(
        "runtime folder",
        error or path,
        problem="set XDG_RUNTIME_DIR to a writable folder that you own" if error else "",
    )


def file_system(kind: str) -> Finding:
    """The type of the folder's file system."""
    if any(kind.startswith(name) for name in NETWORK_FILE_SYSTEMS):
        return judged(
            "file system",
            kind,
            warning=(
                "network file systems are untested: make sure that fsync is durable and link is "
                "atomic"
            ),
        )
    if kind in ("tmpfs", "ramfs"):
        return judged(
            "file system",
            kind,
            warning=(
                "this file system is in memory: it is lost at a reboot and competes with "
                "training; use a disk"
            ),
        )
    if kind == "overlay":
        return judged(
            "file system",
            kind,
            warning=(
                "this is the container's writable layer, which is deleted with it: mount a volume"
            ),
        )
    return judged("file system", kind or "unknown")


def disk_room(free_bytes: int, total_bytes: int, free_names: int | None) -> Finding:
    """Free bytes, and free inodes where the file system counts them."""
    seen = f"{size(free_bytes)} of {size(total_bytes)} free"
    if free_names is not None and free_names < 1000:
        return judged(
            "disk room",
            f"{seen}, {free_names} more files",
            problem="free inodes: each step's journal and pack is a file",
        )
    full = free_bytes < GIB
    return judged(
        "disk room",
        seen,
        problem="free space first" if free_bytes < 16 << 20 else "",
        warning="less than 1 GiB is left" if full else "",
    )


def disk_promises(link_error: str, sync_s: float, direct: bool, has_locks: bool = True) -> Finding:
    """Check what the store needs from a file system: link() as put-if-absent, fsync and locks.

    `direct` tells whether O_DIRECT works, which only saves CPU time.
    """
    seen = (
        f"link {link_error or 'works'}, fsync takes {sync_s * 1000:.1f} ms, O_DIRECT "
        f"{'works' if direct else 'does not'}"
    )
    if link_error:
        return judged(
            "disk promises",
            seen,
            problem="another file system: checkpoints become visible by link()",
        )
    if not has_locks:
        return judged(
            "disk promises",
            f"{seen}, flock does not work",
            warning="enable file locks (Lustre: mount -o flock)",
        )
    slow = "fsync is slow, and each checkpoint needs several: use a faster or less busy disk"
    return judged("disk promises", seen, warning=slow if sync_s > SLOW_SYNC_S else "")


def bandwidth(bytes_per_s: float, state_bytes: int | None) -> Finding:
    """Report the measured write speed, and the time for a checkpoint of this size."""
    one = (
        f"; a checkpoint of {size(state_bytes)} takes {state_bytes / bytes_per_s:.1f} s"
        if state_bytes and bytes_per_s > 0
        else ""
    )
    remedy = (
        "snapshots stay in memory only when the disk cannot keep up: use a faster disk, or a "
        "longer lose_at_most"
    )
    seen = f"{size(bytes_per_s)}/s written and synced{one}"
    return judged(
        "write bandwidth", seen, warning=remedy if bytes_per_s < SLOW_WRITE_BYTES_PER_S else ""
    )


def folder(kind: str, error: str) -> Finding:
    """Report what is at the path. `error` says why it cannot be used."""
    return judged(
        "run folder",
        error or kind,
        problem="choose another folder, or repair this one" if error else "",
    )


def writable(path: str, error: str) -> Finding:
    """Report that the folder cannot be written."""
    return judged(
        "disk promises",
        f"{path} cannot be written: {error}",
        problem="mount it writable, change its owner, or choose another folder",
    )


def timeouts(nodes: Timeouts, collective_s: float, hang_s: float | str | None) -> Finding:
    """Check that a lost node is recognised before the ranks that wait for it time out (I12)."""
    seen = (
        f"lease renewal {nodes.renew_s:g} s, lease expiry {nodes.lease_s:g} s, node "
        f"{nodes.node_s:g} s, collective {collective_s:g} s"
    )
    limits = {
        "collective_timeout": collective_s,
        "hang_timeout": HANG_FLOOR_S if hang_s == "auto" else hang_s,
    }
    short = " and ".join(
        name
        for name, seconds in limits.items()
        if isinstance(seconds, float) and seconds < nodes.node_s
    )
    remedy = (
        f"raise {short} to node_timeout_s ({nodes.node_s:g} s), or a shorter network outage can "
        "restart the workers"
    )
    return judged("timeouts", seen, warning=remedy if short else "")


def link_flaps(rdma: Rdma) -> Finding:
    """Check that NCCL outlasts a link that flaps. When it gives up, the workers must restart."""
    failover = "on" if rdma.has_failover else "off"
    seen = f"NCCL repeats a transfer for {rdma.retry_s:.0f} s, and port failover is {failover}"
    remedy = (
        "a longer flap restarts the workers. Set NCCL_IB_TIMEOUT=22 for 120 s, or, with NCCL "
        "2.29.7 or later and merged adapters, NCCL_IB_RESILIENCY_PORT_FAILOVER=1"
    )
    is_enough = rdma.has_failover or rdma.retry_s >= ENOUGH_RETRY_S
    return judged("link flaps", seen, warning="" if is_enough else remedy)
