"""Find the place of the leader's lease. Without one, no launcher can succeed a lost leader."""

from __future__ import annotations

import math

from unbroken.cluster.leader.endpoint import Endpoint, lease_at
from unbroken.cluster.leader.job_state import JobState
from unbroken.cluster.leader.rules import BEAT_S
from unbroken.store.logs.register import Register


class LeaseFinder:
    """Uses `--rdzv-conf lease`, or else the attached folder, or else the job's first run.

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
