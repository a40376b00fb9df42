"""The leader's and the follower's end of the launchers' protocol, on torch's TCPStore.

`Rendezvous` gives its launcher one of these roles, and a new one when the leader changes. Each role
runs in a thread, so a dead host cannot block a launcher.

Followers write their `NodeState` to the leader's store and read the `JobState` (see `mailbox`).
The store holds no secret and no command.
"""

from __future__ import annotations

import contextlib
import errno
import selectors
import socket
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from concurrent.futures import Future, wait
from datetime import timedelta
from typing import Any, Protocol

from msgspec.structs import replace

from unbroken.cluster.leader.endpoint import Endpoint
from unbroken.cluster.leader.job_state import JobState, Leader, NodeState
from unbroken.cluster.leader.mailbox import ERRORS, IDS, FollowerMailbox, LeaderMailbox
from unbroken.cluster.leader.membership import Membership
from unbroken.cluster.leader.rules import BEAT_S, Rules
from unbroken.cluster.leader.signatures import Signer
from unbroken.compat.torchrun import distributed
from unbroken.core.host.hosts import Timeouts, is_loopback, listen, listening_address
from unbroken.core.host.os import raise_open_files_limit, wait_any
from unbroken.core.ports import Clock
from unbroken.worker.restarting import StoreThread

POLL_S = 0.05
MAX_POLLS_PER_S = 4000
"""The most polls per second by all launchers together. Larger jobs poll less often, down to once
per heartbeat.
"""

ROUND_TRIP_S = 0.01
"""A generous round trip within a data centre."""

_RESETS = (errno.ECONNRESET, errno.ECONNABORTED)


class Launcher(Protocol):
    """What a role needs from the launcher that plays it."""

    endpoint: Endpoint
    clock: Clock
    node: NodeState
    signer: Signer

    def publish(self, **changes: Any) -> None:
        """Change fields of `node`."""

    def notify(self) -> None:
        """Report that an attribute of the role has changed."""


class Role(ABC):
    """Keeps `job` up to date until `stop`.

    Attributes:
        leader: Changes if the role learns that another launcher leads.
        job: The last state received, at `heard_s`.
        is_closed: The leader has exited.
        error: Why the leader cannot be reached.
        missed: On the leader, the ids of the silent launchers whose beacons it should read.
    """

    def __init__(self, launcher: Launcher, leader: Leader) -> None:
        self.leader = leader
        self.job: JobState | None = None
        self.began_s = self.heard_s = launcher.clock.monotonic()
        self.is_closed = False
        self.error = "no answer"
        self.missed: list[str] = []
        self.thread = StoreThread(self._run, name="rendezvous")
        self.wake = threading.Event()
        self._launcher = launcher
        self._is_stopped = False
        self._poll_s = poll_interval_s(launcher.endpoint.rules)

    def stop(self) -> None:
        """End the thread. One that is blocked on a dead connection exits if it ever returns."""
        self._is_stopped = True
        self.wake.set()

    @abstractmethod
    def _run(self) -> None: ...

    def _beating(self) -> NodeState:
        return replace(
            self._launcher.node,
            beat=int(self._launcher.clock.monotonic() / self._launcher.endpoint.rules.beat_s),
        )

    def _pause(self) -> None:
        self.wake.wait(self._poll_s)
        self.wake.clear()

    def _heard(self, job: JobState) -> None:
        is_news = job != self.job or self.is_closed
        self.heard_s = self._launcher.clock.monotonic()
        self.job = job
        self.is_closed = False
        if is_news:
            self._launcher.notify()


class LeaderRole(Role):
    """Runs `Membership` on the states in its own store.

    Args:
        cut_off: Returns the silent launchers that are known to be alive.
        resigned: The previous leader, if it cannot learn of this one from the lease.
    """

    def __init__(
        self,
        launcher: Launcher,
        leader: Leader,
        store: Any,
        membership: Membership,
        may_start: Callable[[], bool],
        *,
        cut_off: Callable[[], frozenset[str]] = frozenset,
        resigned: Leader | None = None,
    ) -> None:
        super().__init__(launcher, leader)
        self._membership = membership
        self._may_start = may_start
        self._cut_off = cut_off
        self._resigned = resigned
        self._mailbox = LeaderMailbox(store, launcher.signer)

    def _run(self) -> None:
        launcher, membership = self._launcher, self._membership
        rivals = {(one.host, one.port) for one in (launcher.endpoint, self._resigned) if one}
        for host, port in rivals - {(self.leader.host, self.leader.port)}:
            StoreThread(self._claim, host, port, name="rendezvous").start()
        try:
            with contextlib.closing(_ExitWatch()) as exits:
                while self._is_needed() and not self._is_superseded():
                    closed, states = exits.closed(), self._mailbox.changed_states()
                    exits.watch(states)
                    job = membership.update(
                        launcher.clock.monotonic(),
                        [self._beating(), *states],
                        closed,
                        may_start=self._may_start(),
                        cut_off=self._cut_off(),
                    )
                    self.missed = membership.missed
                    self._mailbox.announce(job := replace(job, leader=self.leader))
                    self._mailbox.answer()
                    self._heard(job)
                    self._pause()
            if launcher.node.is_leaving:  # let the others read that this was planned
                launcher.clock.sleep(2 * self._poll_s)
                self._resign()
        except ERRORS as error:
            self._heard(
                JobState(
                    phase="ended",
                    exit_code=1,
                    reason=f"the rendezvous store of {launcher.node} failed: {error}",
                )
            )

    def _resign(self) -> None:
        """Tell the followers to elect another leader.

        A pod's address vanishes with it, so no refused connection would tell them.
        """
        if not self._is_stopped and self._membership.job.phase != "ended":
            self._mailbox.announce(JobState(phase="moved", leader=self.leader))
            self._launcher.clock.sleep(2 * self._poll_s)

    def _is_needed(self) -> bool:
        has_readers = (
            self._membership.job.phase == "ended" and not self._membership.others_have_left
        )
        return not self._is_stopped and (self._launcher.node.status != "left" or has_readers)

    @property
    def _run_id(self) -> str:
        return self._launcher.node.config["--rdzv-id"]

    def _claim(self, host: str, port: int) -> None:
        """Tell a launcher that has resigned, or that comes back at the endpoint, who leads."""
        launcher = self._launcher
        while not self._is_stopped:
            with contextlib.suppress(*ERRORS):
                store, _ = _connect(host, port, launcher.endpoint.rules.timeouts)
                mailbox = FollowerMailbox(store, launcher.signer, launcher.node.id)
                mailbox.claim(self._run_id, self.leader)
            self._launcher.clock.sleep(2 * BEAT_S)

    def _is_superseded(self) -> bool:
        """Return True if another launcher's claim to lead holds, and make that one `leader`.

        A claim (see `_claim`) holds in two cases. This launcher is a first leader that has started
        no round, as when node 0 comes back to a running job. Or it cannot read its lease, and the
        claimant is a later leader of the same job.
        """
        job = self._membership.job
        is_new = not self.leader.term and job.round < 0
        claimant = self._mailbox.claimant(self._run_id) if is_new or job.lacks_lease else None
        if claimant is None:
            return False
        if not is_new and (claimant.job != self.leader.job or claimant.term <= self.leader.term):
            return False
        self.leader = claimant
        self._launcher.notify()
        return True


class FollowerRole(Role):
    """Reports to a leader. A broken connection is opened again, so a short outage has no effect."""

    def _run(self) -> None:
        while not self._is_stopped and self._launcher.node.status != "left":
            try:
                self._follow()
                return
            except ERRORS as error:
                self.error = getattr(error, "strerror", None) or str(error).partition("\n")[0]
                self.is_closed = isinstance(error, ConnectionRefusedError)
                self._launcher.notify()
                self._pause()

    def _follow(self) -> None:
        launcher = self._launcher
        store, address = _connect(
            self.leader.host, self.leader.port, launcher.endpoint.rules.timeouts
        )
        if not launcher.node.address:
            launcher.publish(address=launcher.endpoint.host if is_loopback(address) else address)
        mailbox = FollowerMailbox(store, launcher.signer, launcher.node.id)
        while not self._is_stopped and (mailbox.sent is None or mailbox.sent.status != "left"):
            job = mailbox.job()
            if launcher.signer.wanted:
                launcher.notify()
            if job is None:
                self.error = "the leader there has not signed with a secret from the run folder"
                self._pause()
                continue
            if job.phase == "moved" and job.leader != self.leader:
                self.leader = job.leader
                launcher.notify()
                return
            if job.phase == "moved" or self.leader.id not in ("", job.leader.id):
                raise ConnectionRefusedError("the leader has left")
            self.leader = job.leader
            self._heard(job)
            mailbox.send(self._beating())
            self._pause()


class _ExitWatch:
    """Tells the leader at once that a launcher has exited, without waiting for a heartbeat.

    It holds an idle connection to each launcher's `alive_port`. The other host resets the
    connection when that launcher exits. A firewall may do so too, but then a new connection
    succeeds.
    """

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()
        self._known: set[str] = set()

    def watch(self, states: Iterable[NodeState]) -> None:
        for state in states:
            if state.id not in self._known and state.alive_port:
                self._known.add(state.id)
                # If no connection can be made, only the heartbeat shows the launcher's exit.
                with contextlib.suppress(OSError, OverflowError, ValueError):
                    family, _, _, _, address = socket.getaddrinfo(
                        state.address, state.alive_port, type=socket.SOCK_STREAM
                    )[0]
                    self._connect(state.id, family, address)

    def closed(self) -> list[str]:
        again = {}
        for key, _ in self._selector.select(0):
            name, connection, address = key.data
            self._selector.unregister(connection)
            with connection:
                # Any other error means that the connection was never established.
                if connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) in _RESETS:
                    again[name] = self._connect(name, connection.family, address)
        if again:
            time.sleep(ROUND_TRIP_S)
        return [name for name, connection in again.items() if not _is_connected(connection)]

    def _connect(self, name: str, family: int, address: Any) -> socket.socket:
        connection = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        connection.connect_ex(address)
        self._selector.register(connection, selectors.EVENT_READ, (name, connection, address))
        return connection

    def close(self) -> None:
        for key in self._selector.get_map().values():
            key.data[1].close()
        self._selector.close()


def _is_connected(connection: socket.socket) -> bool:
    with contextlib.suppress(OSError):
        return bool(connection.getpeername())
    return False


def poll_interval_s(rules: Rules) -> float:
    """Return how often each launcher of a job reads the leader's store."""
    return min(rules.beat_s, max(POLL_S, rules.max_nodes / MAX_POLLS_PER_S))


def serve(host: str, port: int, timeouts: Timeouts) -> Any:
    """Start a store at `host`, which is how the job's other nodes know this one.

    Raises OSError if the port is taken.
    """
    store_type = distributed().TCPStore
    from unbroken.compat.pytorch import ADOPTED_SOCKET_OPTIONS

    raise_open_files_limit()
    address, timeout = listening_address(host), timedelta(seconds=timeouts.node_s)
    listener = listen(address, port)
    host, port = address or "127.0.0.1", listener.getsockname()[1]
    adopted = {"master_listen_fd": listener.detach()} | ADOPTED_SOCKET_OPTIONS
    store: Any = store_type(
        host, port, is_master=True, wait_for_workers=False, timeout=timeout, **adopted
    )
    store.append(IDS, "")
    return store


def _connect(host: str, port: int, timeouts: Timeouts) -> tuple[Any, str]:
    """Return a leader's store, and this host's address on the route to it."""
    opening: Future[Any] = Future()
    store_type = distributed().TCPStore

    def open_store() -> None:
        try:
            opening.set_result(
                store_type(
                    host,
                    port,
                    is_master=False,
                    wait_for_workers=False,
                    timeout=timedelta(seconds=timeouts.suspect_s),
                )
            )
        except ERRORS as error:
            opening.set_exception(error)

    # TCPStore retries a refused connection for its whole timeout, which would delay the election. A
    # plain connection shows at once that the leader has exited, also if its port was still open a
    # moment ago.
    with socket.create_connection((host, port), timeouts.suspect_s) as probe:
        address = probe.getsockname()[0]
        StoreThread(open_store, name="rendezvous").start()
        while not wait([opening], POLL_S).done:
            if wait_any([probe.fileno()], 0):
                raise ConnectionResetError("the connection was closed")
    store = opening.result()
    if not store.check([IDS]):
        raise ConnectionError("the store there does not belong to `unbroken run`")
    store.set_timeout(timedelta(seconds=timeouts.node_s))
    return store, address
