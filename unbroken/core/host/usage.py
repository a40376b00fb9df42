"""Read another process's use of CPU time, memory and I/O from /proc.

The hang watchdog and the launcher use it to tell a busy worker from a stuck one. A process that has
exited counts as having used nothing.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Sequence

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


def cpu_seconds(pid: int, *, thread: int | None = None) -> float:
    """Return the CPU time of one thread, or of the process and the children that it has
    waited for.
    """
    try:
        with open(
            f"/proc/{pid}/stat" if thread is None else f"/proc/{pid}/task/{thread}/stat", "rb"
        ) as file:
            fields = file.read().rpartition(b")")[2].split()
        ticks = sum(map(int, fields[11:15] if thread is None else fields[11:13]))
    except (OSError, ValueError):
        return 0.0
    return ticks / os.sysconf("SC_CLK_TCK")


def queued_seconds(pids: Sequence[int]) -> dict[int, float]:
    """Return how long each thread of these processes has been ready to run without a core."""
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
        with open(f"/proc/{pid}/task/{pid}/io", "rb") as file:
            return sum(
                int(line.split()[1]) for line in file if line.startswith((b"rchar", b"wchar"))
            )
    except (OSError, ValueError, LookupError):
        return 0


def peak_private_bytes(pid: int) -> int:
    """Return the most memory that the process has held, less what it now shares with others.

    The kernel keeps one peak, which also counts the pages of files that are no longer mapped.
    """
    try:
        with open(f"/proc/{pid}/status", "rb") as file:
            kib = dict(re.findall(rb"(\w+):\s+(\d+) kB", file.read()))
        return 1024 * (int(kib[b"VmHWM"]) - int(kib[b"RssFile"]) - int(kib[b"RssShmem"]))
    except (OSError, KeyError):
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
        with open(f"/proc/{pid}/io", encoding="ascii") as file:
            counts = {name: int(count) for name, count in (line.split(":") for line in file)}
        # Only `read_bytes` counts the pages of mapped files.
        read = counts["rchar"] + counts["read_bytes"]
        return counts["wchar"] + read // READ_DISCOUNT
    except (OSError, ValueError, LookupError):
        return 0


def waits_for_file_server(pid: int) -> bool:
    """Return True if the process's main thread is blocked on a network file system.

    A hard mount gives no error during an outage.
    """
    try:
        with open(f"/proc/{pid}/wchan", encoding="ascii", errors="replace") as file:
            return bool(_FILE_SERVER.search(file.read()))
    except OSError:
        return False
