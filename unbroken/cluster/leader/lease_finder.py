"""Find where the leader's lease is stored. Without a lease, no launcher can succeed the leader."""

from __future__ import annotations

import math
import socket
from contextlib import suppress

from unbroken.cluster.leader.election import read_holder
from unbroken.cluster.leader.endpoint import LEASES, Endpoint, lease_at
from unbroken.cluster.leader.job_state import JobState, Leader
from unbroken.cluster.leader.rules import BEAT_S
from unbroken.store.logs.register import Register, TierRegister
from unbroken.store.tiers.choose import tier_at


class LeaseFinder:
    """Finds the folder with the leader's lease.

    Uses `--rdzv-conf lease`, or else the attached folder, or else the job's first run.

    Args:
        endpoint: Has the register that the user has named, if any.
        attached: The folder of `--attach`, or "". It is known during the script's set-up already.

    Attributes:
        register: None until its place is known.
    """

    def __init__(self, endpoint: Endpoint, attached: str) -> None:
        self.register: Register | None = endpoint.lease
        self._endpoint = endpoint
        self._attached = attached
        self._job = ""
        self._run_known_s = math.inf
        self._searched_s = -math.inf

    def look(self, now_s: float, job: JobState | None, *, is_leader: bool) -> None:
        """Call periodically with the job's last known state. Raises as `lease_at` does."""
        if self._endpoint.lease is not None or job is None or self._job == job.leader.job:
            return
        if job.run:
            self._run_known_s = min(self._run_known_s, now_s)
        if self._attached:
            # The first start needs no lease, so its workers get to report a folder that is wrong.
            is_due = bool(job.members) or not is_leader
        else:
            # The leader waits a moment, so that all launchers know of a lease that exists.
            is_due = bool(job.run) and (not is_leader or now_s - self._run_known_s > 2 * BEAT_S)
        if is_due:
            place = self._attached or job.run
            self.register = lease_at(place, job.leader.job, self._endpoint.rules.timeouts)
            self._job = job.leader.job

    def living_leader(self, now_s: float) -> Leader | None:
        """Return a leader that has a lease in the attached folder and accepts a connection.

        A newcomer asks while the endpoint does not answer, because that node may be the lost one.
        It does not know its job's id yet. Raises as a register does.
        """
        timeouts = self._endpoint.rules.timeouts
        if not self._attached or now_s - self._searched_s < timeouts.suspect_s:
            return None
        self._searched_s = now_s
        tier = tier_at(self._attached, retry_s=0, timeout_s=timeouts.suspect_s)
        for name in filter(str.isalnum, tier.folders(LEASES)):  # the others are beacons
            _, holder = read_holder(TierRegister(tier, f"{LEASES}/{name}"))
            if holder is not None:
                with suppress(OSError), socket.create_connection((holder.host, holder.port), 1):
                    return holder
        return None
