"""The agent of a node other than rank 0's. It holds that node's snapshots and relays between its workers and the coordinator."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor

from msgspec import structs

from unbroken.agent.folder import RunFolder
from unbroken.agent.lock import AgentLock
from unbroken.agent.network import MAX_PEER_MESSAGE_BYTES, FollowerSocket
from unbroken.agent.peer_messages import Collect, Directive, Inventory, Left, LocalSnapshot, Receipt, ToCoordinator
from unbroken.agent.receipts import make_receipt
from unbroken.agent.restore_plan import MemoryCut
from unbroken.agent.server import Client
from unbroken.agent.service import NodeAgent, only_workers, say
from unbroken.agent.slot_table import SlotTable, SnapshotId
from unbroken.agent.watchdog import Watchdog
from unbroken.core import messages as m
from unbroken.core.errors import describe
from unbroken.core.os import hostname, yield_to_others
from unbroken.core.records import EventRecord
from unbroken.core.slots import Slot

MAX_OWN_BYTES = MAX_PEER_MESSAGE_BYTES // 2
"""Limit on the unreplicated state, summed over the ranks of one node."""


class Follower(NodeAgent):
    """Decides nothing. If it loses the coordinator, it disconnects its workers, which then attach again as after any agent failure."""

    def __init__(self, folder: RunFolder, lock: AgentLock, listener: socket.socket, first_rank: int) -> None:
        super().__init__(folder, lock, listener, first_rank)
        self.generation = -1
        self._table = SlotTable()
        self._slots_changed = self._report
        self._watchdog = Watchdog(self, folder, self._clock)
        self._socket: FollowerSocket | None = None
        self._directive = Directive()
        self._reported: Inventory | None = None
        self._held: set[MemoryCut] = set()
        self._world_size = 0
        self._is_training = False
        self._hasher = ThreadPoolExecutor(1, "receipt", initializer=yield_to_others)
        self._receipt: Future[Receipt] | None = None
        self._answers |= {
            m.Join: self._join,
            m.FindSlots: self._find_slots,
            m.Resumed: self._resumed,
            m.Ready: self._relay,
            m.Refuse: self._relay,
            m.Status: self._status,
            m.Note: lambda client, note: None,  # the launcher of node 0 journals each restart
        }

    def write_events(self, events: Iterable[EventRecord]) -> None:
        """Send events to the coordinator's journal."""
        self._send(m.Journal(generation=self.generation, records=tuple(events)))

    def _turn(self) -> None:
        if self._socket is None:
            return
        for message in self._socket.receive():
            if isinstance(message, Directive):
                self._directive, self._watchdog.elsewhere = message, message.activity
                self._hold(message.hold)
            elif isinstance(message, Collect):
                slots = [slot for cut in self._held if SnapshotId.of(cut) == message.id for slot in self._table.find(cut.slots)]
                self._receipt = self._hasher.submit(_receipt_or_error, message, slots)
                self._receipt.add_done_callback(lambda _: self._server.wake())
            else:
                self._server.tell(message.message, message.rank)
        if self._receipt is not None and self._receipt.done():
            self._send(self._receipt.result())
            self._receipt = None
        self._report()
        if not self._socket.is_connected:
            say("lost the coordinator")
            self._disconnect()
            for client in [client for client in self._server if client.rank >= 0 and self._is_training]:
                self._server.drop(client)

    def _hold(self, wanted: frozenset[SnapshotId]) -> None:
        cuts = {cut for cut in self._table.partial_cuts() if SnapshotId.of(cut) in wanted}
        for cut in self._held - cuts:
            self._table.release(cut)
        self._held = {cut for cut in cuts if cut in self._held or self._table.hold(cut)}
        self._table.sweep(self._held, self._world_size)

    def _report(self) -> None:
        """Send the inventory if it has changed. Call before any message that the coordinator must judge against it."""
        snapshots = tuple(
            LocalSnapshot(SnapshotId.of(cut), tuple(source.rank for source in cut.slots), cut in self._held)
            for cut in self._table.partial_cuts()
        )
        inventory = Inventory(host=hostname(), ranks=self._server.ranks, snapshots=snapshots, activity=self._watchdog.activity)
        if inventory != self._reported and self._send(inventory):
            self._reported = inventory

    def _send(self, message: ToCoordinator) -> bool:
        return self._socket is not None and self._socket.send(message)

    def _disconnect(self) -> None:
        if self._socket is not None:
            self._server.ignore(self._socket.fd)
            self._socket.close()
        self._socket, self._directive = None, Directive()

    def _worker_left(self, rank: int, why: str) -> None:
        self._is_training = self._is_training and bool(self._server.ranks)
        self._report()
        self._send(Left(self.generation, rank, why))

    def _patience_s(self) -> float:
        return 0.0 if self._socket is not None and self._socket.has_input else super()._patience_s()

    def _is_persisting(self) -> bool:
        return self._directive.phase != "idle" and bool(self._held)

    def _close(self) -> int:
        self._disconnect()
        self._server.close()
        say("ended")
        return 0

    # Answers

    def _join(self, client: Client, message: m.Join) -> None:
        only_workers(client)
        assert client.hello is not None
        self._world_size, self._is_training = client.hello.world_size, True
        if self._socket is None or self._socket.invitation != message or not self._socket.is_connected:
            self._disconnect()
            self._socket = FollowerSocket(self._directory, message, self._id, self._clock)
            self._server.wake_on(self._socket.fd)
        self._reported = None
        self._report()
        client.send(message)

    def _find_slots(self, client: Client, message: m.FindSlots) -> None:
        only_workers(client)
        found = (cut.slots for cut in self._table.partial_cuts() if (cut.generation, cut.step) == (message.generation, message.step))
        client.send(structs.replace(message, slots=max(found, key=len, default=())))

    def _resumed(self, client: Client, message: m.Resumed) -> None:
        only_workers(client)
        self.generation = message.generation
        self._table.discard_after(message.keep_step)
        self._hold(self._directive.hold)
        client.send(message)

    def _relay(self, client: Client, message: m.Ready | m.Refuse) -> None:
        only_workers(client)
        self._report()
        self._send(message)

    def _status(self, client: Client, message: m.Status) -> None:
        shared = self._directive.facts if self._directive.facts.get("generation") == self.generation else {}
        own = {"pid": os.getpid(), "members": self._server.ranks, "hang": self._watchdog.facts, "slots_bytes": self._table.total_bytes}
        own["rank_times"] = self._watchdog.rank_times()
        client.send(m.StatusReply(phase=self._directive.phase, facts=shared | own))


def _receipt_or_error(request: Collect, slots: list[Slot]) -> Receipt:
    try:
        receipt = make_receipt(request, slots)
    except Exception as error:  # noqa: BLE001  a failed save is reported and must not end the agent (I9)
        return Receipt(request=request, error=f"{hostname()}: {describe(error)}")
    size_bytes = sum(len(data) for own in receipt.own.values() for _, data in own)
    if size_bytes > MAX_OWN_BYTES:
        text = f"{hostname()}: the ranks' own state, such as loader state, has {size_bytes} bytes; the limit per node is {MAX_OWN_BYTES}"
        return Receipt(request=request, error=text)
    return receipt
