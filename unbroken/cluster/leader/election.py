"""Choose the launcher that leads a job, with a lease in a compare-and-swap register.

The leader renews the lease. Another launcher takes it when the leader's connection closes, or when
the renewals have stopped and the leader is silent or resigns. Each launcher measures that on its
own clock. `LeaseFinder` finds where the lease is stored. Without one, no launcher can succeed the
leader.

The lease only provides liveness: if two launchers lead for a moment, the commit log still accepts
only one history (I16).
"""

from __future__ import annotations

import math
import socket
from collections.abc import Callable
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from unbroken.cluster.leader.endpoint import LEASES, Endpoint, lease_at
from unbroken.cluster.leader.job_state import JobState, Leader
from unbroken.cluster.leader.rules import BEAT_S
from unbroken.core.host.hosts import Timeouts
from unbroken.store.logs.register import Register, TierRegister
from unbroken.store.tiers.choose import tier_at


class Election:
    """One launcher's view of who leads. It reads no clock, and does no I/O except on the register.

    Args:
        own_id: This launcher's id.
        entry: The rendezvous endpoint. Without a lease, the launcher that listens there leads.
        candidate: Opens a store on this launcher, and describes the launcher as a leader.
        timeouts: The job's timeouts.
    """

    def __init__(
        self, own_id: str, entry: Leader, candidate: Callable[[], Leader], timeouts: Timeouts
    ) -> None:
        self.leader = self._entry = entry
        self._own_id = own_id
        self._candidate = candidate
        self._timeouts = timeouts
        self._version = -1
        self._written: int | None = None  # the version that our last renewal has given the lease
        self._changed_s = self._confirmed_s = -math.inf

    @property
    def is_leader(self) -> bool:
        """True if this launcher leads, as far as it knows."""
        return self.leader.id == self._own_id

    def is_confirmed(self, now_s: float) -> bool:
        """Return True if the register named this launcher recently.

        A leader that was frozen may have a successor, and must start no workers until then.
        """
        return now_s - self._confirmed_s < self._timeouts.lease_s

    def renew(self, now_s: float, register: Register, *, has_nodes: bool) -> None:
        """Renew the lease when that is due, or learn of a successor. Call on the leader.

        `has_nodes` is False if this leader cannot gather enough nodes. It then stops renewing, so
        that launchers which cannot reach it may take over.
        """
        if now_s - self._confirmed_s < self._timeouts.renew_s:
            return
        written = self._written
        self._written = None
        if has_nodes and written and isinstance(register, TierRegister) and register.renew(written):
            self._written = written + 1
            self._confirmed_s = now_s
            return
        version, holder = read_holder(register)
        if holder is not None and holder.id != self._own_id:
            self.leader = holder
            return
        # The lease counts as confirmed even if the write raises, because a full disk must not
        # prevent a restart from memory.
        self._confirmed_s = now_s
        if not has_nodes and holder is not None:
            return
        if register.swap(version, msgspec.json.encode(self.leader)):
            self._written = version + 1
        else:
            self._confirmed_s = -math.inf

    def watch(
        self,
        now_s: float,
        register: Register | None,
        *,
        silent_s: float,
        is_closed: bool,
        may_lead: bool = True,
        has_resigned: bool = False,
    ) -> None:
        """Follow a new leader, or take over from a lost one. Call on the other launchers.

        Args:
            now_s: This launcher's monotonic time.
            register: Holds the lease, if the job has one yet.
            silent_s: Time since the leader last answered.
            is_closed: The leader's host refuses connections, so the leader has exited.
            may_lead: This launcher knows enough of the job to take it over.
            has_resigned: The leader answers, but has lost its access to the lease.
        """
        if not (is_closed or has_resigned) and silent_s < self._timeouts.suspect_s:
            return
        version, holder = (0, None) if register is None else read_holder(register)
        if version != self._version:
            self._version = version
            self._changed_s = now_s
        is_lost = silent_s > self._timeouts.node_s
        has_expired = now_s - self._changed_s > self._timeouts.lease_s
        if register is None or holder is None:
            self.leader = self._entry if is_closed or is_lost else self.leader
        elif holder != self.leader:
            self.leader = holder
        elif may_lead and (is_closed or (has_expired and (is_lost or has_resigned))):
            own = replace(self._candidate(), job=holder.job, term=holder.term + 1)
            if register.swap(version, msgspec.json.encode(own)):
                self.leader = own
                self._confirmed_s = now_s


def read_holder(register: Register) -> tuple[int, Leader | None]:
    """Return a lease's version, and the leader that it names."""
    version, value = register.read()
    try:
        return version, msgspec.json.decode(value, type=Leader)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        # Absent or damaged: the leader writes it again.
        return version, None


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
