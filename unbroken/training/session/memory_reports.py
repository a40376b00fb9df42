"""Tell the launcher how much memory this worker needs.

The launcher decides from that whether standbys fit, and how much device memory must be free again
before it restarts a worker.
"""

from __future__ import annotations

import math
import os

import torch

from unbroken.core.host.usage import peak_private_bytes
from unbroken.core.ports import COST_CLOCK, environment
from unbroken.worker.link import Occupied, SetUpEnded, tell
from unbroken.worker.standby.allocations import free_share, reservation
from unbroken.worker.standby.parking import parking

PERIOD_S = 5.0
MIN_CHANGE = 0.01
"""As a share of the device's memory. A smaller change is not worth a wait for the launcher."""


def report_set_up() -> None:
    """Report the peak host memory of the script's set-up.

    Call before the slots are mapped, which would hide that peak.
    """
    if parking() is None:  # a hot standby that has read its rank could replace no other
        tell(SetUpEnded(environment("LOCAL_RANK"), peak_private_bytes(os.getpid())))


class DeviceReports:
    """Reports the free share of a rank's device memory: first as unknown, then at each change.

    Longer batches and evaluations enlarge torch's cache long after the first step.
    """

    def __init__(self, device: torch.device, rank: int) -> None:
        self._device = device
        self._rank = rank
        self._share = math.inf
        self._due_s = -math.inf
        tell(Occupied(rank, None, *reservation(device)))

    def stepped(self) -> None:
        """Call at the boundary after each step."""
        if (now_s := COST_CLOCK.monotonic()) < self._due_s:
            return
        self._due_s = now_s + PERIOD_S
        share = free_share(self._device, if_unknown=1.0)
        if abs(share - self._share) >= MIN_CHANGE:
            self._share = share
            tell(Occupied(self._rank, share, *reservation(self._device)))
