"""Measure the host for `checks.py`: read limits and mounts, and try the operations of a run.

Only temporary files are written. torch is imported only in a subprocess, to test the fork server.
"""

from __future__ import annotations

import contextlib
import importlib.metadata
import mmap
import os
import resource
import secrets
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import msgspec
from msgspec import Struct

from unbroken.core.host.os import LocksUnsupported, memory_file, proc_fields, publish, try_lock
from unbroken.core.interpreter.floors import installed
from unbroken.core.launch.preload import ONE_THREAD, Warmed
from unbroken.core.ports import Clock, unix_time, whole_environment
from unbroken.health.files import opened
from unbroken.store.tiers.direct import BLOCK_BYTES, BlockWriter

PACKAGES = ("torch", "numpy", "blake3", "msgspec", "rich", "setproctitle", "typer")
TRIAL_BYTES = 64 << 20
"""Size of the write test: 1 s on a slow disk, and larger than a drive's cache."""

MAX_TRIAL_SHARE = 0.1
"""Fraction of the free space that the write test may use."""

NUM_SYNCS = 5
_WRITING = os.O_WRONLY | os.O_NOFOLLOW
WARM_UP_TIMEOUT_S = 120.0
WARM_UP = (
    "import sys, msgspec; from unbroken.worker.forkserver.server import preload; "
    "print(msgspec.json.encode(preload(sys.argv[1:])).decode())"
)


class Trial(Struct, frozen=True, kw_only=True):
    """Result of the write test.

    `sync_s` is the median fsync time; `ahead_s` is the file's timestamp minus the local time.
    """

    bytes_per_s: float
    sync_s: float
    direct: bool
    link_error: str
    has_locks: bool
    ahead_s: float


def versions() -> dict[str, str | None]:
    """Installed versions, without importing anything."""
    return {name: installed(name) for name in PACKAGES}


def gpus() -> tuple[list[str], str, str | None] | None:
    """Return the GPUs' names, the driver's version and NCCL's, or None without NVIDIA's driver."""
    import pynvml

    with contextlib.suppress(pynvml.NVMLError), contextlib.ExitStack() as stack:
        pynvml.nvmlInit()
        stack.callback(pynvml.nvmlShutdown)
        handles = map(pynvml.nvmlDeviceGetHandleByIndex, range(pynvml.nvmlDeviceGetCount()))
        names = list(map(pynvml.nvmlDeviceGetName, handles))
        packages = importlib.metadata.distributions()
        nccl = next((one.version for one in packages if "nvidia-nccl" in str(one.name)), None)
        return names, pynvml.nvmlSystemGetDriverVersion(), nccl
    return None


def limit(kind: int) -> int | None:
    """A soft limit of this process, None if there is none."""
    soft, _ = resource.getrlimit(kind)
    return None if soft == resource.RLIM_INFINITY else soft


def signal_sets() -> tuple[list[str], list[str]]:
    """Names of the signals that are (blocked, ignored) in this process."""
    status = proc_fields("/proc/self/status")
    blocked, ignored = (
        [s.name for s in signal.Signals if int(status.get(kind, "0"), 16) >> (s - 1) & 1]
        for kind in ("SigBlk", "SigIgn")
    )
    return blocked, ignored


def shared_memory() -> tuple[int | None, int]:
    """(size, free) of /dev/shm in bytes; (None, 0) where there is none."""
    try:
        found = os.statvfs("/dev/shm")
    except OSError:
        return None, 0
    return found.f_blocks * found.f_frsize, found.f_bavail * found.f_frsize


def try_memory_file() -> str:
    """Make, seal and map a memory file as the agent does. Returns an error or ""."""
    try:
        with open(memory_file("unbroken-doctor", mmap.PAGESIZE), "rb") as file:
            mmap.mmap(file.fileno(), mmap.PAGESIZE).close()
    except OSError as error:
        return f"{type(error).__name__}: {error}"
    return ""


def try_fork_server(modules: list[str]) -> tuple[dict[str, str], str]:
    """Import modules in a new process, as the fork server does.

    Returns the skipped modules with reasons, and an error or "".
    """
    command = [sys.executable, "-c", WARM_UP, *modules]
    environment = whole_environment() | ONE_THREAD
    try:
        done = subprocess.run(
            command,
            env=environment,
            capture_output=True,
            text=True,
            timeout=WARM_UP_TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return {}, f"{type(error).__name__}: {error}"[:300]
    try:
        warmed = msgspec.json.decode(done.stdout.splitlines()[-1], type=Warmed)
    except (IndexError, msgspec.MsgspecError):
        return {}, f"it ended with exit code {done.returncode}: {done.stderr.strip()[-300:]}"
    return warmed.dropped, ""


def addresses(name: str) -> list[str]:
    """What a host's name resolves to, [] for nothing."""
    with suppress(OSError, UnicodeError):
        return sorted(
            {str(found[4][0]) for found in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)}
        )
    return []


def try_loopback() -> str:
    """Listen on the loopback interface and connect to it. Returns an error or ""."""
    try:
        with (
            socket.create_server(("127.0.0.1", 0)) as server,
            socket.create_connection(server.getsockname(), timeout=5.0),
        ):
            return ""
    except OSError as error:
        return f"{type(error).__name__}: {error}"


def try_writing(folder: str, clock: Clock, free_bytes: int) -> Trial:
    """Write, sync and link temporary files as the store does. OSError if that cannot be done."""
    num_bytes = min(TRIAL_BYTES, int(free_bytes * MAX_TRIAL_SHARE)) // BLOCK_BYTES * BLOCK_BYTES
    with _temporary(folder) as path:
        with opened(path, _WRITING | os.O_CREAT | os.O_EXCL, 0o600) as fd:
            ahead_s = os.fstat(fd).st_mtime - unix_time(clock)
            direct, bytes_per_s = _write(fd, num_bytes, clock)
        with opened(path, _WRITING | os.O_APPEND) as fd:
            sync_s = sorted(_sync(fd, clock) for _ in range(NUM_SYNCS))[NUM_SYNCS // 2]
            has_locks = _has_locks(fd)
        return Trial(
            bytes_per_s=bytes_per_s,
            sync_s=sync_s,
            direct=direct,
            link_error=_link(path),
            has_locks=has_locks,
            ahead_s=ahead_s,
        )


@contextmanager
def _temporary(folder: str) -> Iterator[str]:
    path = os.path.join(folder, f".unbroken-doctor-{secrets.token_hex(8)}")
    try:
        yield path
    finally:
        for name in (path, f"{path}-link"):
            with suppress(FileNotFoundError):
                os.unlink(name)


def _write(fd: int, num_bytes: int, clock: Clock) -> tuple[bool, float]:
    """Return whether O_DIRECT works, and the bytes per second with fsync.

    The data is random, because some file systems compress.
    """
    block = os.urandom(BLOCK_BYTES)
    began_s = clock.monotonic()
    writer = BlockWriter(fd)
    for _ in range(num_bytes // BLOCK_BYTES):
        writer.add(block)
    direct = writer.is_direct
    written = writer.finish()
    os.fsync(fd)
    return direct and written > 0, written / max(clock.monotonic() - began_s, 1e-9)


def _sync(fd: int, clock: Clock) -> float:
    began_s = clock.monotonic()
    os.write(fd, b"unbroken")
    os.fsync(fd)
    return clock.monotonic() - began_s


def _has_locks(fd: int) -> bool:
    try:
        return try_lock(fd)
    except LocksUnsupported:
        return False


def _link(path: str) -> str:
    """Publish a file twice under one name. Return "" if only the second try is refused."""
    try:
        publish(path, f"{path}-link")
        with opened(path, _WRITING | os.O_CREAT, 0o600):  # it is gone if it was renamed
            publish(path, f"{path}-link")
    except FileExistsError:
        return ""
    except OSError as error:
        return f"does not work ({error.strerror})"
    return "replaces a name that is taken"
