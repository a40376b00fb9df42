"""Read another process's use of CPU time, memory and I/O.

The hang watchdog and the launcher use it to tell a busy worker from a stuck one. A process that has
exited counts as having used nothing.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Sequence

import psutil

from unbroken.core.host.cgroups import kernel_text
from unbroken.core.host.os import proc_fields, stat_fields
from unbroken.core.host.traffic import growth, tcp_bytes

MIN_TRANSFER_BYTES_PER_S = 1000
"""A download at this rate is work. Heartbeats and the log of a retry loop stay below it."""

READ_DISCOUNT = 100
"""Reads of files count this much less, because trackers read /proc all the time."""

_FILE_SERVER = re.compile(
    r"rpc_wait|nfs|ptlrpc|ldlm|cl_sync_io|ceph_|request_wait_answer|fuse_|cxiWait|d_alloc_parallel"
)
"""Where the kernel's clients of NFS, Lustre, CephFS, FUSE and GPFS wait for their server, or for
another process that does.
"""


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of the process and of the children that it has waited for."""
    try:
        times = psutil.Process(pid).cpu_times()
    except (psutil.Error, OSError, ValueError):
        return 0.0
    return float(times.user + times.system + times.children_user + times.children_system)


def main_thread_seconds(pid: int) -> float:
    """Return the CPU time of the process's main thread.

    psutil's `threads` reads every thread, and misreads one with a ")" in its name.
    """
    user_and_system = stat_fields(pid, main_thread=True)[11:13]
    return sum(map(int, user_and_system)) / os.sysconf("SC_CLK_TCK")


def queued_seconds(pids: Sequence[int]) -> dict[int, float]:
    """Return how long each thread of these processes has been ready to run without a core.

    psutil lacks this.
    """
    queued: dict[int, float] = {}
    for pid in pids:
        with contextlib.suppress(OSError, ValueError, LookupError):
            for thread in os.listdir(f"/proc/{pid}/task"):
                with open(f"/proc/{pid}/task/{thread}/schedstat", "rb") as file:
                    queued[int(thread)] = int(file.read().split()[1]) / 1e9
    return queued


def moved_bytes(pid: int) -> int:
    """Return the bytes that the process's main thread has read from and written to files."""
    try:
        counts = proc_fields(f"/proc/{pid}/task/{pid}/io")
        return int(counts["rchar"]) + int(counts["wchar"])
    except (OSError, ValueError, LookupError):
        return 0


def peak_private_bytes(pid: int) -> int:
    """Return the most memory that the process has held, less what it now shares with others.

    The kernel keeps one peak, which also counts the pages of files that are no longer mapped.
    """
    try:
        status = proc_fields(f"/proc/{pid}/status")
        peak, files, shared = (
            int(status[name].removesuffix(" kB")) for name in ("VmHWM", "RssFile", "RssShmem")
        )
        return 1024 * (peak - files - shared)
    except (OSError, ValueError, LookupError):
        return 0


class TransferMeter:
    """Tells whether some processes move data through files or the network, in any of
    their threads.
    """

    def __init__(self) -> None:
        self._read_s: float | None = None
        self._files: dict[int, int] = {}
        self._connections: dict[int, int] = {}

    def has_moved(self, pids: Sequence[int], now_s: float) -> bool:
        """Return True if the processes have moved data since the last call."""
        files = {pid: _file_bytes(pid) for pid in pids}
        connections = tcp_bytes(pids)
        moved = growth(self._files, files) + growth(self._connections, connections)
        before_s = self._read_s
        self._read_s = now_s
        self._files = files
        self._connections = connections
        return before_s is not None and moved > MIN_TRANSFER_BYTES_PER_S * max(
            1.0, now_s - before_s
        )


def _file_bytes(pid: int) -> int:
    try:
        # psutil has no `io_counters` at all on a kernel without I/O accounting.
        counts = proc_fields(f"/proc/{pid}/io")
        # Only `read_bytes` counts the pages of mapped files.
        read = int(counts["rchar"]) + int(counts["read_bytes"])
        return int(counts["wchar"]) + read // READ_DISCOUNT
    except (OSError, ValueError, LookupError):
        return 0


def waits_for_file_server(pid: int) -> bool:
    """Return True if the process's main thread is blocked on a network file system.

    A hard mount gives no error during an outage. psutil does not show where a thread waits.
    """
    return bool(_FILE_SERVER.search(kernel_text(f"/proc/{pid}/wchan")))
