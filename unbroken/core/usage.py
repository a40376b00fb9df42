"""What another process has used so far, from /proc. A process that has exited has used nothing."""

from __future__ import annotations

import os
import re

_FILE_SERVER = re.compile(r"rpc_wait|nfs|ptlrpc|ldlm|cl_sync_io|ceph_|request_wait_answer|fuse_|cxiWait|d_alloc_parallel")
"""Where the kernel's clients of NFS, Lustre, CephFS, FUSE and GPFS wait for their server, or for another process that does."""


def cpu_seconds(pid: int, *, thread: int | None = None) -> float:
    """Return the CPU time of one thread, or of the process and the children that it has waited for."""
    try:
        with open(f"/proc/{pid}/stat" if thread is None else f"/proc/{pid}/task/{thread}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()
        ticks = sum(map(int, fields[11:15] if thread is None else fields[11:13]))
    except (OSError, ValueError):
        return 0.0
    return ticks / os.sysconf("SC_CLK_TCK")


def moved_bytes(pid: int) -> int:
    """Return the bytes that the process's main thread has read from and written to files."""
    try:
        with open(f"/proc/{pid}/task/{pid}/io", "rb") as file:
            return sum(int(line.split()[1]) for line in file if line.startswith((b"rchar", b"wchar")))
    except (OSError, ValueError, LookupError):
        return 0


def waits_for_file_server(pid: int) -> bool:
    """Return True if the process's main thread is blocked on a network file system. A hard mount gives no error during an outage."""
    try:
        with open(f"/proc/{pid}/wchan", encoding="ascii", errors="replace") as file:
            return bool(_FILE_SERVER.search(file.read()))
    except OSError:
        return False
