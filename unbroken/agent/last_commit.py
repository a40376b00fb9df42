"""Commit the followers' newest snapshot when the job ends after the loss of its coordinator.

A job that goes on gets a new coordinator, which inherits the snapshots (`succession.py`). A job
that stops gets none, so its followers do this:

1. Each watches the lease from the moment at which the coordinator falls silent. It goes on only if
   its agent is about to exit, and the lease has expired. Usually that wait is over by then.
2. The first one to put its address into the run folder becomes the *stand-in*.
3. All connect to the stand-in, also its own node, and write their shares as for any checkpoint. The
   lost node's share is written from its peer copy.

`LastCommit` is each follower's side, and `StandIn` acts as the coordinator.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor

import msgspec
from msgspec.structs import replace

from unbroken.agent.folder import RunFolder
from unbroken.agent.inventories import Inventories
from unbroken.agent.network import FollowerSocket, ListeningSocket
from unbroken.agent.node_memory import NodeMemory
from unbroken.agent.peer_copy import complete_set
from unbroken.agent.peer_messages import Directive, Done, Inventory, ToFollower
from unbroken.agent.persist import PersistJob, persist
from unbroken.agent.receipts import ReceiptBox
from unbroken.agent.reconnection import PendingConnection
from unbroken.agent.service import SHORT_TICK_S, say
from unbroken.checkpoint.node_writer import NodeWriter
from unbroken.core.errors import SaveFailed, UnbrokenError, describe
from unbroken.core.host.hosts import ROUND_VARIABLE
from unbroken.core.host.os import is_alive
from unbroken.core.journal.records import LogState
from unbroken.core.limits import HEARTBEAT_S
from unbroken.core.ports import environment
from unbroken.core.protocol.messages import Join, SnapshotPart
from unbroken.snapshot.slot_table import SnapshotId
from unbroken.store import paths
from unbroken.store.logs.lease import POLL_S, LeaseRecord, read_lease
from unbroken.store.logs.log import newest_generation
from unbroken.store.logs.register import TierRegister
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at

GATHER_S = 10.0
"""How long the stand-in waits for the other nodes, whose launchers stop at the same time."""

_Parts = dict[SnapshotPart, str]
"""The nodes' parts that make up one snapshot, each with the agent that holds it."""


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
        if not _unstored(self._snapshots, Repository.open(tier_at(directory), lineage).log.state):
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


class StandIn:
    """Acts as the coordinator of the followers that connect to `socket`. Use it from one thread."""

    def __init__(self, folder: RunFolder, socket: ListeningSocket, memory: NodeMemory) -> None:
        self._folder = folder
        self._socket = socket
        self._memory = memory
        self._clock = folder.clock
        self._inventories = Inventories()
        self._receipts = ReceiptBox()
        self._directed_s = self._clock.monotonic()

    def commit(self, expired: LeaseRecord) -> int:
        """Commit the newest snapshot that the followers have completely, and return its step.

        `expired` is the lost coordinator's lease, which the caller has watched expire. It is taken
        over only once a snapshot is complete, because a single node may be leaving a job that goes
        on. Raises OSError or UnbrokenError if nothing was committed.
        """
        complete, folder = self._gather(), self._folder
        if not complete:
            raise SaveFailed("the remaining nodes have no complete snapshot")
        try:
            folder.take_over(expired)
            repository, journal = folder.repository, folder.take_over_journal()
            usable = _unstored(complete, repository.log.state)
            newest = max((one for one in usable if one.step <= journal.last_applied), default=None)
            if newest is None:
                raise SaveFailed("the journal has no step of a complete snapshot to commit")
            # The cut has no local slots, because this node too writes its share as a follower.
            job = PersistJob(
                newest.cut(()), repository, journal, self._memory, complete[newest], self._receipts
            )
            with ThreadPoolExecutor(1, "persist") as thread:
                result = thread.submit(persist, job, folder, NodeWriter.of(repository))
                while not result.done():
                    self._turn()
            result.result()
            return newest.step
        finally:
            folder.close()

    def _gather(self) -> dict[SnapshotId, _Parts]:
        """Return the complete snapshots, once all other nodes have connected or the time is up."""
        deadline_s = self._clock.monotonic() + GATHER_S
        while True:
            self._turn()
            complete = {
                one: parts for one in self._inventories.snapshots if (parts := self._parts(one))
            }
            # Only the lost node, which had rank 0, should need a peer copy. If a copy stands in for
            # another node, that node may still connect.
            has_all = any(
                all(0 in part.ranks for part in parts if part.is_copy)
                for parts in complete.values()
            )
            if has_all or self._clock.monotonic() > deadline_s:
                return complete

    def _parts(self, snapshot: SnapshotId) -> _Parts:
        remote = self._inventories.snapshots[snapshot]
        if remote.num_ranks < snapshot.world_size:
            return {}
        found = {part: agent for agent, parts in remote.parts.items() for part in parts}
        return {part: found[part] for part in complete_set(found, snapshot.world_size)}

    def _turn(self) -> None:
        self._clock.sleep(SHORT_TICK_S)
        for agent, message in self._socket.receive():
            if isinstance(message, Inventory):
                self._inventories.put(agent, message)
            elif isinstance(message, Done):
                self._receipts.put(agent, message)
        for agent, task in self._receipts.take_requests():
            self._send(agent, task)
        if self._clock.monotonic() - self._directed_s >= HEARTBEAT_S:
            self._directed_s = self._clock.monotonic()
            # As a coordinator's heartbeat does, this tells the followers to keep their snapshots
            # and that a save is in progress.
            directive = Directive(hold=frozenset(self._inventories.snapshots), phase="draining")
            for agent in list(self._inventories.by_agent):
                self._send(agent, directive)

    def _send(self, agent: str, message: ToFollower) -> None:
        """Send a message. If that fails, the agent's node counts as lost."""
        if not self._socket.send(agent, message):
            self._inventories.pop(agent)
            self._receipts.fail(agent, "another node was lost")


def _unstored(snapshots: Iterable[SnapshotId], log: LogState) -> list[SnapshotId]:
    """Return the snapshots of the newest generation that are ahead of its checkpoints."""
    generation = newest_generation(log)
    if generation is None:
        return []
    stored = (commit.step for commit in log.commits if commit.generation == generation.number)
    step = max(stored, default=generation.base_step)
    return [one for one in snapshots if one.generation == generation.number and one.step > step]


def _is_of_this_job(lease: LeaseRecord) -> bool:
    """Return False if the lease is another job's, which has taken the folder over meanwhile."""
    job = environment(ROUND_VARIABLE).partition("/")[0]
    return bool(job) and lease.round.startswith(job + "/")
