"""A follower: the agent of a node other than rank 0's.

It holds its node's snapshots, and writes that node's share of each checkpoint. It tells the
coordinator in an `Inventory` which workers and snapshots it has, and relays its workers' messages.
The coordinator's `Directive` says which snapshots to *hold*, so that no rank overwrites them. It is
also the coordinator's heartbeat.
"""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor

from msgspec import structs

from unbroken.agent.folder import RunFolder
from unbroken.agent.last_commit import LastCommit
from unbroken.agent.lock import AgentLock
from unbroken.agent.network import FollowerSocket
from unbroken.agent.node_memory import NodeMemory
from unbroken.agent.outbox import Outbox
from unbroken.agent.peer_messages import (
    CopyPart,
    Directive,
    Done,
    Inventory,
    Left,
    LocalSnapshot,
    Task,
    ToCoordinator,
)
from unbroken.agent.receipts import report_of
from unbroken.agent.reconnection import Reconnection
from unbroken.agent.server import Client
from unbroken.agent.service import NodeAgent, only_workers, say
from unbroken.agent.watchdog import Watchdog
from unbroken.checkpoint.node_writer import NodeWriter
from unbroken.checkpoint.restore_plan import MemoryCut
from unbroken.core.host.hosts import own_node_name
from unbroken.core.host.os import hostname, yield_to_others
from unbroken.core.journal.events import INTERRUPTED, NOT_RESCUED, UNPROTECTED
from unbroken.core.journal.inexact import FINDINGS
from unbroken.core.journal.records import EventRecord
from unbroken.core.journal.rescues import RescueOutcome
from unbroken.core.limits import EXIT_TIMEOUT_S, HEARTBEAT_S
from unbroken.core.protocol import messages as m
from unbroken.core.protocol.lag import LAG
from unbroken.health.network.routes import RecentRoutes
from unbroken.snapshot.slot_table import SlotTable, SnapshotId
from unbroken.store.tiers.choose import tier_at

MISSED_HEARTBEATS = 3
"""After this many missed directives, the follower begins to watch the coordinator's lease."""


class Follower(NodeAgent):
    """The agent of a node without rank 0. It carries out the coordinator's decisions, and makes
    none itself.

    If its connection to the coordinator breaks, it keeps its workers and snapshots, and connects
    again. If the coordinator has exited, it disconnects its workers, which then attach again as
    after any agent failure. If the job is stopped then, see `last_commit.py`.

    If its node is given other ranks, as when a job shrinks, it is retired: it has no workers, but
    offers its snapshots until the job has resumed and no longer needs them.
    """

    def __init__(
        self, folder: RunFolder, lock: AgentLock, listener: socket.socket, first_rank: int
    ) -> None:
        super().__init__(folder, lock, listener, first_rank)
        self.generation = -1
        self._table = SlotTable()
        self._slots_changed = self._report
        self._watchdog = Watchdog(self, folder, self._clock)
        self._socket: FollowerSocket | None = None
        self._reconnection: Reconnection | None = None
        self._last_socket: FollowerSocket | None = None
        self._heard_s = 0.0
        self._heartbeat_s = HEARTBEAT_S
        self._last_commit: LastCommit | None = None
        self._has_stand_in = False
        self._num_heard = 0  # the number of the last broadcast, so that missed ones can be resent
        self._is_reopened = False  # this agent has connected again by itself
        self._directive = Directive()
        self._reported: Inventory | None = None
        self._outbox = Outbox()
        self._held: set[MemoryCut] = set()
        self._world_size = 0
        self._others_end_s = 0.0
        self._is_training = self._is_retired = self._has_resumed = False
        self._memory = NodeMemory(self._clock, self._server.wake)
        self._persister = ThreadPoolExecutor(1, "persist", initializer=yield_to_others)
        self._writer = NodeWriter(tier_at(self._directory), folder.lineage)
        self._tasks: deque[Future[Done]] = deque()
        self._not_rescued = ""
        self._interrupted: dict[int, EventRecord] = {}
        self._last_committed: int | None = None
        self._routes = RecentRoutes(self._directory, folder.lineage, first_rank, self._clock)
        self._answers |= {
            m.Join: self._join,
            m.Resumed: self._resumed,
            m.Ready: self._relay,
            m.Refuse: self._relay,
            m.Status: self._status,
            m.Note: self._note,
        }
        self._add_services(self)

    def write_events(self, events: Iterable[EventRecord]) -> None:
        """Send events to the coordinator's journal."""
        records = tuple(events)
        for event in records:
            if event.name == NOT_RESCUED.name:
                self._not_rescued = str(
                    RescueOutcome(step=event.step, is_used=False, reason=str(event.facts["reason"]))
                )
            elif event.name == INTERRUPTED.name:
                self._interrupted = {self.generation: event}
        self._send(m.Journal(generation=self.generation, records=records))

    def _turn(self) -> None:
        if self._is_retired and self._has_resumed and not self._held:
            self._end()
        if self._reconnection is not None:
            self._take_reconnection(self._reconnection)
        if self._last_commit is not None and (stand_in := self._last_commit.take()) is not None:
            self._disconnect()
            self._has_stand_in = True
            self._use(stand_in, is_reopened=False)
        if self._socket is not None:
            self._hear_coordinator()
        self._watch_if_silent()

    def _hear_coordinator(self) -> None:
        assert self._socket is not None
        for message in self._socket.receive():
            if isinstance(message, Directive):
                self._directive = message
                self._heartbeat_s = message.heartbeat_s
                self._end_silence()
                self._last_committed = message.facts.get("last_committed")
                self._memory.gate.cancelled = message.cancelled
                self._watchdog.obey(message.alarm)
                self._hold(message.hold)
            elif isinstance(message, Task):
                self._tasks.append(self._persister.submit(self._run, message))
                self._tasks[-1].add_done_callback(lambda _: self._server.wake())
            elif isinstance(message, CopyPart):
                self._memory.start_copy(message, self._routes())
            elif message.ranks is None:
                self._num_heard = message.number
                self._server.tell(message.message)
            else:
                for rank in message.ranks:
                    self._server.tell(message.message, rank)
        while self._tasks and self._tasks[0].done():
            self._send(self._tasks.popleft().result())
        self._local.obey(self._directive.keep_local)
        if events := self._memory.take_events():
            self.write_events(events)
        self._report()
        if not self._socket.is_connected:
            say("lost the connection to the coordinator")
            broken = self._socket
            self._disconnect()
            self._reconnection = Reconnection(broken, self._server.wake)

    def _watch_if_silent(self) -> None:
        """Prepare to commit without a silent coordinator, in case the job stops meanwhile.

        One of the followers then acts as the coordinator, and is called the *stand-in*.
        """
        if self._last_commit is not None or self._last_socket is None:
            return
        silent_s = self._clock.monotonic() - self._heard_s
        if self._socket is None or silent_s > MISSED_HEARTBEATS * self._heartbeat_s:
            self._last_commit = LastCommit(
                self._folder, self._last_socket, self._memory, self._heartbeat_s, self._server.wake
            )

    def _end_silence(self) -> None:
        self._heard_s = self._clock.monotonic()
        if self._last_commit is not None and not self._has_stand_in:
            self._last_commit.cancel()
            self._last_commit = None

    def _take_reconnection(self, reconnection: Reconnection) -> None:
        if not reconnection.is_over:
            return
        self._reconnection = None
        if (reopened := reconnection.take()) is not None:
            say("connected to the coordinator again")
            self._use(reopened, is_reopened=True)
            return
        say("lost the coordinator")
        self._outbox.take()
        for client in [client for client in self._server if client.rank >= 0 and self._is_training]:
            self._rescue.dismiss(client)

    def _use(self, connection: FollowerSocket, *, is_reopened: bool) -> None:
        self._socket = self._last_socket = connection
        self._is_reopened = is_reopened
        self._reported = None
        self._server.wake_on(connection.fd)

    def _run(self, task: Task) -> Done:
        return Done(task.round, task.node, report_of(task, self._memory, self._writer))

    def _hold(self, wanted: frozenset[SnapshotId]) -> None:
        """Protect the `wanted` snapshots from being overwritten, and release the others."""
        cuts = {cut for cut in self._table.partial_cuts() if SnapshotId.of(cut) in wanted}
        for cut in self._held - cuts:
            self._table.release(cut)
        self._held = {cut for cut in cuts if cut in self._held or self._table.hold(cut)}
        in_transit = (cut for cut in cuts if SnapshotId.of(cut) == self._directive.in_transit)
        self._table.mark_in_transit(next(in_transit, None))
        self._table.sweep(self._held, self._world_size)

    def _report(self) -> None:
        """Send the inventory if it has changed, and then the workers' queued messages.

        The order matters, because the coordinator checks those messages against the inventory.
        """
        if self._outbox.is_waiting(self._server.ranks, self._clock.monotonic()):
            return
        memory, held = self._memory, set(map(SnapshotId.of, self._held))
        snapshots = tuple(
            LocalSnapshot(one, memory.parts(one), one in held, memory.is_copy_done(one))
            for one in memory.update(self._table)
        )
        inventory = Inventory(
            host=hostname(),
            name=own_node_name(),
            ranks=self._server.ranks,
            snapshots=snapshots,
            stall=self._watchdog.stall,
            not_rescued=self._not_rescued,
            interrupted=self._interrupted,
            local=self._local.state,
            heard=self._num_heard if self._is_reopened else None,
        )
        if inventory != self._reported and self._send(inventory):
            self._reported = inventory
        if self._reconnection is None and (relay := self._outbox.take()) is not None:
            self._send(relay)

    def _send(self, message: ToCoordinator) -> bool:
        return self._socket is not None and self._socket.send(message)

    def _disconnect(self) -> None:
        if self._socket is not None:
            self._server.ignore(self._socket.fd)
            self._socket.close()
        if self._reconnection is not None:
            self._reconnection.cancel()
        self._directive = Directive()
        self._socket = self._reconnection = None
        self._tasks.clear()  # the next coordinator numbers its rounds from the start

    def _worker_left(self, rank: int, why: str) -> None:
        self._is_training = self._is_training and bool(self._server.ranks)
        self._others_end_s = self._clock.monotonic() + EXIT_TIMEOUT_S
        self._post(Left(self.generation, rank, why))

    def _post(self, message: Left | m.Ready | m.Refuse) -> None:
        self._outbox.add(message, self._world_size, self._clock.monotonic())
        self._report()

    def _patience_s(self) -> float:
        if self._socket is None:
            return super()._patience_s()
        if self._socket.has_input:
            return 0.0
        return min(super()._patience_s(), max(0.0, self._outbox.due_s - self._clock.monotonic()))

    def _is_persisting(self) -> bool:
        if self._last_commit is not None and self._is_leaving:
            self._last_commit.request(self._memory.update(self._table))
            if self._last_commit.is_pending or (self._has_stand_in and self._socket is not None):
                return True
        # The write may begin only when the workers of the other nodes have ended too.
        may_begin = self._directive.has_unstored and self._clock.monotonic() < self._others_end_s
        return (self._directive.phase != "idle" or may_begin) and bool(self._held)

    def _vacate(self) -> None:
        self._hold(self._directive.hold)

    def _retire(self) -> None:
        self._is_retired = True
        self._has_resumed = False

    def _require_member(self, client: Client) -> None:
        if not self._is_retired:
            only_workers(client)

    def _close(self) -> int:
        self._disconnect()
        if self._last_commit is not None:
            self._last_commit.cancel()
        self._local.close(self._last_committed)
        self._memory.close()
        self._server.close()
        say("ended")
        return 0

    # Answers

    def _join(self, client: Client, message: m.Join) -> None:
        self._require_member(client)
        assert client.hello is not None
        if client.rank >= 0:
            self._world_size = client.hello.world_size
            self._is_training = True
            self._is_retired = False
        invitation = structs.replace(message, search=None)
        if (
            self._socket is None
            or self._socket.invitation != invitation
            or not self._socket.is_connected
        ):
            self._disconnect()
            self._outbox.take()
            self._num_heard = 0
            connection = FollowerSocket(self._directory, invitation, self._id, self._clock)
            self._use(connection, is_reopened=False)
            self._memory.serve(message, connection.secret)
        self._is_reopened = self._has_stand_in = False
        self._end_silence()
        if message.search is not None:
            self._local.offer(message.search)
        # The folder may have been replaced.
        self._writer = NodeWriter(tier_at(self._directory), self._folder.lineage)
        self._reported = None
        self._report()
        client.send(message)

    def _resumed(self, client: Client, message: m.Resumed) -> None:
        self._require_member(client)
        self.generation = message.generation
        self._has_resumed = True
        self.fetches.drop()
        self._not_rescued = ""
        self._table.discard_after(message.keep_step)
        self._hold(self._directive.hold)
        client.send(message)

    def _relay(self, client: Client, message: m.Ready | m.Refuse) -> None:
        only_workers(client)
        self._post(message)

    def _note(self, client: Client, note: m.Note) -> None:
        # All other notes are about restarts, and node 0's launcher has those journalled.
        if note.name in (UNPROTECTED.name, LAG, *FINDINGS):
            self.write_events([EventRecord(name=note.name, step=0, facts=note.facts)])

    def _status(self, client: Client, message: m.Status) -> None:
        shared = (
            self._directive.facts
            if self._directive.facts.get("generation") == self.generation
            else {}
        )
        own = {
            **self._status_facts(),
            "members": self._server.ranks,
            "slots_bytes": self._table.total_bytes + self._memory.copy_bytes,
            "is_busy": bool(self._tasks),
        }
        client.send(m.StatusReply(phase=self._directive.phase, facts=shared | own))
