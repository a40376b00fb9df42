"""Simulated hardware and infrastructure whose faults last.

A job calls `touch` wherever it would use them.

Faults are set from outside while the job runs. They belong to a node or device, or to a period of
time, and never to a rank or a step. The texts are in the formats of CUDA, NCCL and the Hub's
client. This module does not import unbroken.
"""

import atexit
import errno
import json
import os
import signal
import socket
import sys
import threading
import time
from pathlib import Path

HINTS = (
    "\n"
    "CUDA kernel errors might be asynchronously reported at some other API call, so the "
    "stacktrace below might be incorrect.\n"
    "For debugging consider passing CUDA_LAUNCH_BLOCKING=1\n"
    "Compile with `TORCH_USE_CUDA_DSA` to enable device-side assertions.\n"
)
INFINIBAND = (
    "NCCL error: remote process exited or there was a network error, NCCL version 2.27.5\n"
    "ncclRemoteError: A call failed possibly due to a network error or a remote process exiting "
    "prematurely.\n"
    "Last error:\n"
    "NET/IB: Got completion from peer 192.0.2.7<41233> with status=12 opcode=129 len=0 vendor err "
    "129 (Recv)"
)
FILE_VARIABLE = "HARDWARE_FAULTS"
SLOW_S = 0.1
"""What a slow device adds to each of its operations."""

# A thread of Gloo that frees a tensor during Python's shutdown aborts the process, also in the
# plain job that gives the expected weights.
atexit.register(time.sleep, 0.2)


def cuda(text):
    return f"CUDA error: {text}{HINTS}"


def set_faults(path, faults):
    """Each fault has `where` (start, device, data, loss, state, eval) and `how`, and may have
    `node`, `device`, `text` and `until_s`.
    """
    Path(f"{path}.new").write_text(json.dumps(faults))
    os.replace(f"{path}.new", path)


def own_place():
    devices = os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")
    return os.environ.get("UNBROKEN_HEALTH_NODE", ""), devices[
        int(os.environ.get("LOCAL_RANK", "0")) % len(devices)
    ]


def touch(where):
    """Suffer the fault that is present here, if any.

    Returns the factor by which a result is wrong.
    """
    path, (node, device) = Path(os.environ.get(FILE_VARIABLE, "")), own_place()
    for fault in json.loads(path.read_text()) if path.is_file() else ():
        is_here = (
            fault["where"] == where
            and fault.get("node", node) == node
            and fault.get("device", device) == device
        )
        if not is_here or time.time() > fault.get("until_s", float("inf")):
            continue
        struck = path.with_name(f"struck-{fault.get('id', 0)}")
        if fault.get("once") and struck.exists():
            continue
        struck.touch()
        return _suffer(fault["how"], fault.get("text", ""))
    return 1.0


def _suffer(how, text):
    match how:
        case "nan":
            return float("nan")
        case "slow":
            time.sleep(SLOW_S)
        case "hang":
            time.sleep(86400)
        case "leak":  # until the kernel's OOM killer ends it
            Path("/proc/self/oom_score_adj").write_text("1000")
            leaked = [b"x" * (16 << 20) for _ in range(128)]
            raise MemoryError(f"no limit was reached after {len(leaked)} blocks")
        case "wait":
            time.sleep(float(text))
        case "compute":
            _compute(float(text))
        case "download":
            _download(int(text))
        case "raise":
            raise RuntimeError(text)
        case "abort":
            prefix = (
                f"[rank{os.environ['RANK']}]:[E101 00:00:00.000000000 ProcessGroupNCCL.cpp:2057] "
                "[PG ID 0 PG GUID 0 Rank 0]"
            )
            print(
                f"{prefix} Process group watchdog thread terminated with exception: {text}",
                file=sys.stderr,
                flush=True,
            )
            os.abort()
        case "http":
            raise ConnectionError(f"{text} for url: https://hub.example/api/datasets/x")
        case "ESTALE" | "EIO":
            raise OSError(
                getattr(errno, how), os.strerror(getattr(errno, how)), "/data/shard-17.arrow"
            )
        case _:
            os.kill(os.getpid(), signal.Signals[how])
    return 1.0


def _compute(seconds):
    """Use about a fifth of a core."""
    end_s = time.monotonic() + seconds
    while time.monotonic() < end_s:
        sum(range(2_000_000))
        time.sleep(0.1)


def _download(seconds):
    """Receive 2 kB/s over loopback, into memory."""

    def serve():
        with server.accept()[0] as connection:
            for _ in range(seconds):
                connection.sendall(bytes(2000))
                time.sleep(1)

    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
    ):
        threading.Thread(target=serve, daemon=True).start()
        while client.recv(1 << 16):
            pass


def log_step(folder, step):
    """Tell the outside who has finished a step, and where."""
    line = json.dumps([step, time.time(), int(os.environ["RANK"]), *own_place(), os.getpid()])
    # A restart would cut the repeated steps from a text log.
    with open(Path(folder, "steps"), "ab") as file:
        file.write(f"{line}\n".encode())
