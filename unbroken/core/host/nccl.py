"""Read NCCL's RDMA settings, which decide how long a collective outlasts a dead link."""

from __future__ import annotations

import contextlib
import math
import os
from typing import NamedTuple

from unbroken.core.ports import environment

ADAPTERS = "/sys/class/infiniband"
SYSTEM_FILE = "/etc/nccl.conf"

DEFAULT_TIMEOUT = 20
"""From NCCL 2.23. Earlier versions have 18, and give up sooner."""

DEFAULT_RETRIES = 7
TIMEOUT_UNIT_S = 4.096e-6


class Rdma(NamedTuple):
    """What NCCL does when an RDMA link stops answering.

    Attributes:
        retry_s: How long it repeats a transfer before that fails.
        has_failover: It then moves to another port.
    """

    retry_s: float
    has_failover: bool


def adapters() -> list[str]:
    """Return the names of this host's RDMA adapters, such as "mlx5_0"."""
    try:
        return sorted(os.listdir(ADAPTERS))
    except OSError:
        return []


def rdma() -> Rdma | None:
    """Return the settings of this process, or None if NCCL would use TCP."""
    if not adapters() or _number("NCCL_IB_DISABLE", 0):
        return None
    exponent = _number("NCCL_IB_TIMEOUT", DEFAULT_TIMEOUT)
    try_s = TIMEOUT_UNIT_S * 2**exponent if 0 < exponent < 32 else math.inf
    return Rdma(
        try_s * max(1, _number("NCCL_IB_RETRY_CNT", DEFAULT_RETRIES)),
        bool(_number("NCCL_IB_RESILIENCY_PORT_FAILOVER", 0)),
    )


def _number(name: str, default: int) -> int:
    """The environment comes first, then the user's file, then the system's."""
    files = environment("NCCL_CONF_FILE") or os.path.expanduser("~/.nccl.conf"), SYSTEM_FILE
    text = environment(name) or _in_file(files[0], name) or _in_file(files[1], name)
    try:
        return int(text)
    except ValueError:
        return default


def _in_file(path: str, name: str) -> str:
    with contextlib.suppress(OSError), open(path, errors="replace") as lines:
        for line in lines:
            key, _, value = line.partition("=")
            if key == name:
                return value.strip()
    return ""
