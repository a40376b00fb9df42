"""Read how long this worker's process groups wait, and how long they outlast a network fault.

The worker reports both to the watchdog and the launcher, so that a short outage restarts nothing
(I31).
"""

from __future__ import annotations

import contextlib
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from unbroken.core.host import nccl
from unbroken.core.limits import COLLECTIVE_TIMEOUT_S, MAX_JOB_TIMEOUT_S
from unbroken.core.restarts.silence import Transport

RETRY_MARGIN = 1.5
"""RDMA adapters retry for longer than the nominal time, and a failover begins only after it."""


def job_timeout_s() -> float:
    """Return the longest timeout of the script's process groups, or the usual one if there is none.

    A script may keep a second group with a long timeout, in which it waits for rank 0's evaluation.
    """
    timeouts_s = []
    for group in _groups():
        # torch has no public way to read a group's timeout.
        with contextlib.suppress(AttributeError, RuntimeError, ValueError):
            for device in group._device_types:
                timeouts_s.append(group._get_backend(device).options._timeout.total_seconds())
    return min(max(timeouts_s, default=COLLECTIVE_TIMEOUT_S), MAX_JOB_TIMEOUT_S)


def own_transport() -> Transport:
    """Return the limits of the script's process groups, or the usual ones if they are unknown."""
    timeout_s = job_timeout_s()
    rdma = nccl.rdma() if any(map(_uses_nccl, _groups())) else None
    return Transport(timeout_s, min(timeout_s, RETRY_MARGIN * rdma.retry_s) if rdma else 0.0)


def _uses_nccl(group: Any) -> bool:
    """`get_backend` would return "undefined" if the script has left the choice to torch."""
    with contextlib.suppress(RuntimeError, ValueError):  # it has just been destroyed
        return "nccl" in dist.get_backend_config(group)
    return False


def _groups() -> list[Any]:
    """Return the script's groups in a new list, because the training thread may add one."""
    return list(c10d._world.pg_map) if dist.is_initialized() else []
