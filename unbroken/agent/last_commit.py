"""Commit the followers' newest snapshot when the job ends after the loss of its coordinator.

A job that goes on gets a new coordinator, which inherits the snapshots (`succession.py`). A job
that stops gets none, so its followers do this:

1. Each watches the lease from the moment at which the coordinator falls silent. It goes on only if
   its agent is about to exit, and the lease has expired. Usually that wait is over by then.
2. The first one to put its address into the run folder becomes the *stand-in* (`stand_in.py`).
3. All connect to the stand-in, also its own node, and serve it as they would a coordinator.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Sequence

import msgspec
from msgspec.structs import replace

from unbroken.agent.folder import RunFolder
from unbroken.agent.network import FollowerSocket, ListeningSocket
from unbroken.agent.node_memory import NodeMemory
from unbroken.agent.reconnection import PendingConnection
from unbroken.agent.service import say
from unbroken.agent.stand_in import GATHER_S, StandIn, unstored
from unbroken.core.errors import UnbrokenError, describe
from unbroken.core.host.hosts import ROUND_VARIABLE
from unbroken.core.host.os import is_alive
from unbroken.core.ports import environment
from unbroken.core.protocol.messages import Join
from unbroken.snapshot.slot_table import SnapshotId
from unbroken.store import paths
from unbroken.store.logs.lease import POLL_S, LeaseRecord, read_lease
from unbroken.store.logs.register import TierRegister
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at


class LastCommit(PendingConnection):
    """Watches the lease and connects one follower to the stand-in, in a thread.

    The follower creates it when the coordinator falls silent. It calls `request` when it is about
    to exit, or `cancel` if a coordinator answers again.

    Args:
        folder: The run.
        silent: The last connection to the coordinator. It is not used for messages.
        memory: This node's snapshots.
        interval_s: How often to read the lease.
        wake: Called when `take` has a connection, and when the thread ends.
    """

    def __init__(
        self,
        folder: RunFolder,
        silent: FollowerSocket,
        memory: NodeMemory,
        interval_s: float,
        wake: Callable[[], None],
    ) -> None:
        super().__init__(wake)
        self._folder = folder
        self._silent = silent
        self._memory = memory
        self._interval_s = interval_s
        self._now = folder.clock.monotonic
        self._snapshots: Sequence[SnapshotId] = ()
        self._is_decided = threading.Event()
        threading.Thread(target=self._run, name="last-commit", daemon=True).start()

    @property
    def is_pending(self) -> bool:
        """True until the thread has ended, and its connection has been taken."""
        return not self.is_over or self._connection is not None

    def request(self, snapshots: Sequence[SnapshotId]) -> None:
        """Say that the agent is about to exit with these snapshots."""
        self._snapshots = snapshots
        self._is_decided.set()

    def cancel(self) -> None:
        """Say that the follower has a coordinator again."""
        super().cancel()
        self._is_decided.set()

    def _run(self) -> None:
        try:
            if (expired := self._watch_lease()) is not None:
                self._meet(expired)
        except (OSError, UnbrokenError) as error:
            say(f"cannot commit without the coordinator: {describe(error)}")
        finally:
            self.is_over = True
            self._announce()

    def _watch_lease(self) -> LeaseRecord | None:
        """Return the expired lease, or None if there is a writer, or nothing to commit."""
        directory, lineage = self._folder.directory, self._folder.lineage
        seen, since_s = None, 0.0
        while not self._is_decided.is_set():
            with contextlib.suppress(OSError, UnbrokenError):  # the wait then begins later
                if (lease := read_lease(directory, lineage)) != seen:
                    seen, since_s = lease, self._now()
            self._is_decided.wait(self._interval_s)
        if self._is_cancelled.is_set():
            return None
        lease = read_lease(directory, lineage)
        if lease is None or not _is_of_this_job(lease):
            return None
        expires_s = (since_s if lease == seen else self._now()) + lease.expiry_s
        if not unstored(self._snapshots, Repository.open(tier_at(directory), lineage).log.state):
            return None
        while not self._is_cancelled.is_set():
            has_exited = lease.has_local_pid and not is_alive(lease.pid)
            has_expired = has_exited or self._now() >= expires_s
            if read_lease(directory, lineage) != lease:
                break
            if has_expired:
                return lease
            self._is_cancelled.wait(min(self._interval_s, expires_s - self._now()))
        return None

    def _meet(self, expired: LeaseRecord) -> None:
        """Connect to the stand-in, or become it."""
        tier = tier_at(self._folder.directory)
        register = TierRegister(tier, paths.stand_in_register(self._folder.lineage))
        deadline_s = self._now() + GATHER_S
        while not self._is_cancelled.is_set():
            try:
                version, raw = register.read()
                if self._join(raw):
                    return
            except (OSError, UnbrokenError):
                if self._now() > deadline_s:
                    raise
            else:
                if self._stand_in(register, version, expired):
                    return
                if self._now() > deadline_s:
                    raise TimeoutError("no node has become the stand-in")
            self._is_cancelled.wait(POLL_S)

    def _join(self, raw: bytes) -> bool:
        """Connect to the address in the register. Returns False if no stand-in is there."""
        try:
            invitation = msgspec.json.decode(raw, type=Join)
            if invitation.secret_file != self._silent.invitation.secret_file:
                return False  # of an earlier job
            connection = self._silent.reopened(invitation)
        except (msgspec.DecodeError, ConnectionRefusedError):
            return False
        with self._lock:
            self._connection = connection
        self._announce()
        return True

    def _stand_in(self, register: TierRegister, version: int, expired: LeaseRecord) -> bool:
        """Commit as the stand-in. Returns False if another node was faster."""
        assert self._memory.peer_access is not None
        with contextlib.closing(ListeningSocket(*self._memory.peer_access)) as socket:
            host, port = socket.address
            raw = msgspec.json.encode(replace(self._silent.invitation, host=host, port=port))
            if not register.swap(version, raw):
                return False
            try:
                self._join(raw)
                step = StandIn(self._folder, socket, self._memory).commit(expired)
                say(f"committed step {step} without the coordinator")
            finally:
                register.clear()
        return True


def _is_of_this_job(lease: LeaseRecord) -> bool:
    """Return False if the lease is another job's, which has taken the folder over meanwhile."""
    job = environment(ROUND_VARIABLE).partition("/")[0]
    return bool(job) and lease.round.startswith(job + "/")
