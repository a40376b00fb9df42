"""Read how long this worker's connections outlast a fault of the network."""

from __future__ import annotations

import contextlib

import torch.distributed as dist

from unbroken.core.host import nccl
from unbroken.core.restarts.silence import Transport

RETRY_MARGIN = 1.5
"""Adapters take longer than the nominal time, and a failover begins only after it."""


def own_transport() -> Transport:
    """Return the limits of the default process group, or the usual ones if they are unknown."""
    if not dist.is_initialized():
        return Transport()
    world, timeout_s = dist.group.WORLD, Transport().timeout_s
    assert world is not None
    with contextlib.suppress(AttributeError, RuntimeError, ValueError):  # torch has no public way
        timeout_s = min(
            world._get_backend(device).options._timeout.total_seconds()
            for device in world._device_types
        )
    rdma = nccl.rdma() if "nccl" in str(dist.get_backend()) else None
    return Transport(timeout_s, min(timeout_s, RETRY_MARGIN * rdma.retry_s) if rdma else 0.0)
