"""One launcher's connection to a job of several nodes.

At first, the launcher at the rendezvous endpoint leads and the others follow. If the leader is
lost, the `Election` names another, and each launcher takes its new role (`roles.py`).

Three threads do the work, so that the launcher's loop never waits for the network or the storage:

- The role's thread exchanges the states through the leader's `TCPStore`.
- `_keep_electing` renews or watches the leader's *lease* in the storage. It also looks there for
  signs of life (*beacons*) of the launchers that have fallen silent.
- `_keep_signing` fetches the secret with which the launchers sign their states.
"""

from __future__ import annotations

import contextlib
import os
import threading
from typing import Any

from unbroken.cluster.leader.beacons import Beacons
from unbroken.cluster.leader.election import Election, LeaseFinder
from unbroken.cluster.leader.endpoint import Endpoint
from unbroken.cluster.leader.job_state import JobState, Leader
from unbroken.cluster.leader.mailbox import ERRORS, LeaderMailbox
from unbroken.cluster.leader.meeting import Meeting
from unbroken.cluster.leader.membership import Membership
from unbroken.cluster.leader.roles import FollowerRole, LeaderRole, Role, serve
from unbroken.cluster.leader.rules import BEAT_S
from unbroken.cluster.leader.signatures import Signer
from unbroken.cluster.leader.silent_nodes import known_job, missed_leader, should_hold_lease
from unbroken.core.errors import Refused, UnbrokenError, describe
from unbroken.core.host.hosts import is_loopback, listen, own_addresses
from unbroken.core.host.os import hostname
from unbroken.core.log import warn_once
from unbroken.core.ports import Clock
from unbroken.core.restarts.restart_policy import Options
from unbroken.store.logs.register import Register
from unbroken.worker.restarting import StoreThread


class Rendezvous(Meeting):
    """Exchanges this launcher's state for the job's, in background threads.

    `attached` is the folder of `--attach`, if the job has one.
    """

    def __init__(
        self, endpoint: Endpoint, options: Options, clock: Clock, attached: str = ""
    ) -> None:
        super().__init__(endpoint, options, clock)
        self._notified, self._notify = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self.fds.append(self._notified)
        self._timeouts = endpoint.rules.timeouts
        self._election = Election(
            self.node.id,
            Leader(host=endpoint.host, port=endpoint.port),
            self._candidate,
            self._timeouts,
        )
        self._attached = attached
        self.signer = Signer(self.node.id, is_required=bool(attached))
        self._refusal: JobState | None = None
        self._role: Role = FollowerRole(self, self._election.leader)
        self._beacons = Beacons(self.node.id, self._timeouts)
        self._last: JobState | None = None
        self._last_s = clock.monotonic()
        self._lease_finder = LeaseFinder(endpoint, attached)
        self._store: Any = None
        self._signpost: LeaderMailbox | None = None
        """While another launcher leads, this names it to those who connect to our store."""
        self._news = threading.Event()
        self._elector = StoreThread(self._keep_electing, name="election")
        self._secret_news = threading.Event()
        self._signing = StoreThread(self._keep_signing, name="signing")

    @property
    def error(self) -> str:
        return self._role.error

    @property
    def _lease(self) -> Register | None:
        return self._lease_finder.register

    def open(self) -> None:
        """Host the endpoint or connect to it.

        Raises OSError if this launcher must host it and cannot.
        """
        endpoint = self.endpoint
        # Never accepts: the leader only waits for its connection to be reset.
        self._alive = listen(endpoint.host if is_loopback(endpoint.host) else "", 0)
        self.publish(alive_port=self._alive.getsockname()[1])
        # DNS learns a pod's name only after the pod has started.
        has_own_name = endpoint.host.startswith(f"{hostname()}.")
        if endpoint.is_host or (
            endpoint.is_host is None and (has_own_name or own_addresses(endpoint.host))
        ):
            try:
                self._store = serve(endpoint.host, endpoint.port, self._timeouts)
            except OSError as error:
                # Usually another launcher has the port, and will accept or reject this one.
                if endpoint.is_host:
                    raise OSError(f"cannot listen on {endpoint} ({error.strerror})") from error
            else:
                self.publish(address=endpoint.host)
                self._election.leader = self._candidate()
        self._take_role()
        self._elector.start()
        self._signing.start()

    def job(self) -> JobState | None:
        """While the leader is silent, this is its last state for as long as `known_job` allows."""
        with contextlib.suppress(BlockingIOError):
            os.read(self._notified, 4096)
        role, now_s = self._role, self.clock.monotonic()
        job, heard_s = (role.job, role.heard_s) if role.job else (self._last, self._last_s)
        if _has_ended(role.job) or (role.job and isinstance(role, LeaderRole)):
            return role.job
        if job is None:
            return self._refusal
        if role.is_closed:
            return None
        return known_job(
            job,
            self.node,
            self.endpoint.rules,
            now_s - heard_s,
            self._beacons.alive(now_s),
            has_answered=role.job is not None,
        )

    def peek(self) -> JobState | None:
        return self._role.job

    def publish(self, **changes: Any) -> None:
        before = self.node
        super().publish(**changes)
        if self.node != before:
            self._role.wake.set()

    def notify(self) -> None:
        """Wake the launcher and the election."""
        self._news.set()
        self._secret_news.set()
        with contextlib.suppress(BlockingIOError):
            os.write(self._notify, b"\0")

    def close(self) -> None:
        """Leave the job. The leader first gives the others time to read how it ended."""
        self.publish(status="left")
        self._news.set()
        self._secret_news.set()
        # A follower does not wait to tell a silent leader that it leaves. The leader would not hear
        # it, and the agents need the rest of the grace period.
        role = self._role
        heard_s = role.heard_s if role.job is not None or self._last is None else self._last_s
        is_silent = self.clock.monotonic() - heard_s > self._timeouts.suspect_s
        is_cut_off = is_silent and isinstance(role, FollowerRole)
        for thread in (self._elector, self._signing, *([] if is_cut_off else [role.thread])):
            if thread.is_alive():
                thread.join(2 * self._timeouts.suspect_s)
        self._role.stop()
        is_over = self._election.is_leader and _has_ended(role.job)
        self.signer.remove_files(is_job_over=is_over)

    def _candidate(self) -> Leader:
        """Open this launcher's store if necessary, and describe this launcher as a leader."""
        if not self.node.address:
            self.publish(
                address=self.endpoint.host if own_addresses(self.endpoint.host) else hostname()
            )
        if self._store is None:
            self._store = serve(self.node.address, 0, self._timeouts)
        return Leader(
            id=self.node.id, host=self.node.address, port=self._store.port, job=self.node.id
        )

    def _take_role(self) -> None:
        """Start a role for the election's leader. A new leader continues from the last state."""
        leader, old = self._election.leader, self._role
        old.stop()
        self._signpost = None
        if isinstance(old, LeaderRole):
            old.thread.join(self._timeouts.suspect_s)
        if self._election.is_leader:
            now_s = self.clock.monotonic()
            resigned = self._last.leader if self._last and self._last.lacks_lease else None
            silent_s = None if old.is_closed or resigned else now_s - self._last_s
            membership = Membership(
                self.node, self.endpoint.rules, self._options, now_s, self._last, silent_s=silent_s
            )
            role: Role = LeaderRole(
                self,
                leader,
                self._store,
                membership,
                self._may_start,
                cut_off=lambda: self._beacons.alive(self.clock.monotonic()),
                resigned=resigned,
            )
        else:
            if not (leader.id or self._attached):
                # A new leader at the endpoint knows no run folder, and so cannot sign.
                self.signer = Signer(self.node.id)
            role = FollowerRole(self, leader)
            if leader == old.leader and isinstance(old, FollowerRole) and old.thread.is_alive():
                role.heard_s = old.heard_s
            if self._store is not None:
                mailbox = LeaderMailbox(self._store, self.signer)
                mailbox.announce(JobState(phase="moved", leader=leader))
                self._signpost = mailbox
        self._role = role
        role.thread.start()
        self.notify()

    def _may_start(self) -> bool:
        return self._lease is None or self._election.is_confirmed(self.clock.monotonic())

    def _keep_electing(self) -> None:
        while self.node.status != "left" and not _has_ended(self._role.job):
            self._news.clear()
            self._elect(self._role, self.clock.monotonic())
            self._news.wait(BEAT_S)
        self._look_for([])
        if self._lease is not None and self._election.is_leader and _has_ended(self._role.job):
            with contextlib.suppress(UnbrokenError, *ERRORS):
                self._lease.clear()

    def _keep_signing(self) -> None:
        """Keep the secrets up to date, in a thread apart from the election's, because a forged
        value can name a secret that never appears.
        """
        while self.node.status != "left" and not _has_ended(self._role.job):
            self._secret_news.clear()
            self._share_secret()
            if (signpost := self._signpost) is not None:
                with contextlib.suppress(*ERRORS):
                    signpost.answer()
            self._secret_news.wait(BEAT_S)

    def _share_secret(self) -> None:
        """Read the secret that another launcher signs with, or as the first leader, make one."""
        signer, job = self.signer, self._role.job or self._last
        if not (folder := self._attached or (job.run if job else "")):
            return
        wanted = signer.wanted
        try:
            if self._election.is_leader and not signer.name:
                signer.create(folder)
            elif signer.wanted:
                signer.fetch(folder, self.clock)
        except (UnbrokenError, ImportError, *ERRORS) as error:
            if job is None and isinstance(error, Refused) and signer.wanted in ("", wanted):
                self._refusal = JobState(
                    phase="ended", exit_code=error.exit_code, reason=str(error)
                )
                self.notify()
            elif not signer.name and self._attached:
                text = f"nodes cannot join until {folder} works: {describe(error)}"
                warn_once(self, text, about="secret")

    def _look_for(self, missed: list[str]) -> None:
        """Update the beacons for these silent launchers. If the storage fails, none seems alive."""
        if self._lease is not None:
            with contextlib.suppress(UnbrokenError, ImportError, *ERRORS):
                self._beacons.look(self.clock.monotonic(), self._lease, missed)

    def _missed(self, role: Role, now_s: float) -> list[str]:
        """Return the ids of the silent launchers whose beacons this launcher should read.

        A new leader looks for its predecessor until it has made its first decision.
        """
        if isinstance(role, LeaderRole) and role.job is not None:
            return role.missed
        last = None if role.is_closed else self._last
        return missed_leader(last, self.node.id, now_s - self._last_s, self.endpoint.rules)

    def _elect(self, role: Role, now_s: float) -> None:
        """Renew or watch the lease once. Take a new role for a new leader or a dead connection."""
        election, has_role_ended = self._election, not role.thread.is_alive()
        election.leader = known = role.leader
        if role.job is not None:
            self._last, self._last_s = role.job, role.heard_s
        try:
            self._lease_finder.look(now_s, self._last, is_leader=election.is_leader)
            if election.is_leader and self._lease is not None:
                has_nodes = role.job is None or should_hold_lease(role.job, self.endpoint.rules)
                election.renew(now_s, self._lease, has_nodes=has_nodes)
            elif not election.is_leader and not has_role_ended and not self.node.signal:
                # In a large job, only the launchers that know all members can lead (`mailbox.py`).
                may_lead = self._last is None or not self._last.is_abridged
                election.watch(
                    now_s,
                    self._lease,
                    silent_s=now_s - role.heard_s,
                    is_closed=role.is_closed,
                    may_lead=may_lead,
                    has_resigned=role.job is not None and role.job.lacks_lease,
                )
                is_unanswered = role.is_closed or now_s - role.heard_s > self._timeouts.suspect_s
                if self._last is None and self._lease is None and is_unanswered:
                    election.leader = self._lease_finder.living_leader(now_s) or election.leader
        except (UnbrokenError, ImportError, *ERRORS) as error:
            warn_once(
                self,
                "the leader's lease is unavailable, so this launcher cannot lead until it is "
                f"back: {describe(error)}",
            )
        self._look_for(self._missed(role, now_s))
        is_stuck = (
            isinstance(role, FollowerRole)
            and now_s - max(role.began_s, role.heard_s) > self._timeouts.node_s
        )
        if (
            (election.leader != known or has_role_ended or is_stuck)
            and self.node.status != "left"
            and not _has_ended(role.job)
        ):
            self._take_role()


def _has_ended(job: JobState | None) -> bool:
    return job is not None and job.phase == "ended"
