"""The snapshots in an agent's memory: its own node's *part* of each, and its peer copies of other
nodes' parts. A part consists of the snapshots of one node's ranks.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING

from msgspec.structs import replace

from unbroken.agent.holders import HolderIndex
from unbroken.agent.peer_copy import Buffers, copy_part
from unbroken.agent.peer_messages import CopyPart
from unbroken.agent.write_gate import WriteGate
from unbroken.core.errors import Damaged, UnbrokenError, describe
from unbroken.core.host.hosts import address_towards, is_loopback
from unbroken.core.host.interfaces import named_interface
from unbroken.core.host.os import hostname, yield_to_others
from unbroken.core.journal.events import PEER_COPY_FAILED
from unbroken.core.journal.records import STAGED_ONCE, EventRecord
from unbroken.core.ports import COST_CLOCK, Clock, environment
from unbroken.core.protocol.messages import Join, SnapshotPart
from unbroken.health.network.routes import Routes
from unbroken.snapshot.memory_source import Entry, MemorySource, name_of
from unbroken.snapshot.node_snapshot import NodeSnapshot
from unbroken.snapshot.peer_layouts import Layouts, layout_id
from unbroken.snapshot.slot_table import SlotTable, SnapshotId
from unbroken.snapshot.slots import Slot

if TYPE_CHECKING:  # a single node does not load the HTTP server
    from unbroken.snapshot.transfer import Offer, PeerSource, SnapshotServer


@dataclass
class _Snapshot:
    ranks: tuple[int, ...]
    slots: list[Slot]
    own: MemorySource | None = None
    copies: dict[SnapshotPart, MemorySource] = field(default_factory=dict)
    changing_bytes: int = 0  # of the copies
    frozen_bytes: int = 0
    num_orders_done: int = 0
    is_copy_done: bool = False

    @cached_property
    def layout_id(self) -> str:
        return layout_id(self.slots)


class NodeMemory:
    """Serves this node's snapshots to the persist thread and to other nodes, and fetches the peer
    copies that the coordinator orders.

    A copy lives no longer than this node's own part of its snapshot.

    `source`, `offer`, `peers` and `layouts` are thread-safe. Call the others from the event loop.

    Attributes:
        copies_from: The first rank of the node that was copied last. The health monitor probes the
            links from it.
        holders: Which node has which parts. Only the coordinator fills it.
    """

    def __init__(self, clock: Clock, wake: Callable[[], None] = lambda: None) -> None:
        self.gate = WriteGate(clock)
        self._clock = clock
        self._wake = wake
        self._domain = environment("UNBROKEN_FAILURE_DOMAIN") or hostname()
        self._snapshots: dict[SnapshotId, _Snapshot] = {}
        self._lock = threading.Lock()
        self._server: SnapshotServer | None = None
        self._named_host = ""  # this node's address on the interface that the job has named
        self._secret = b""
        self.secret_file = ""
        self.layouts = Layouts()
        self.holders = HolderIndex()
        self._originals: dict[tuple[int, ...], Sequence[Entry]] = {}
        self.copies_from: int | None = None
        self._copier = ThreadPoolExecutor(1, "peer-copy", initializer=yield_to_others)
        self._buffers = Buffers()
        self._is_failing = self._has_news = False
        self._has_room = True
        self._events: list[EventRecord] = []
        self._copies_cpu_s: list[float] = []

    @property
    def copy_bytes(self) -> int:
        """The memory of the copies. All snapshots share their frozen tensors."""
        found = [snapshot for snapshot in self._snapshots.values() if snapshot.copies]
        changing_bytes = sum(one.changing_bytes for one in found) + self._buffers.spare_bytes
        return changing_bytes + max((one.frozen_bytes for one in found), default=0)

    @property
    def peer_access(self) -> tuple[str, bytes] | None:
        """This node's address and the job's secret, or None on a single node."""
        return None if self._server is None else (self._server.host, self._secret)

    def serve(self, invitation: Join, secret: bytes) -> None:
        """Serve the snapshots to the nodes of this coordinator."""
        from unbroken.snapshot.transfer import SnapshotServer

        if secret != self._secret:
            if self._server is not None:
                self._server.close()
            self._server = SnapshotServer(
                address_towards(invitation.host), secret, self.source, self.offer
            )
            named = None if is_loopback(invitation.host) else named_interface()
            self._named_host = "" if named is None else named.address
            self._secret = secret
            self.secret_file = invitation.secret_file

    def update(self, table: SlotTable) -> list[SnapshotId]:
        """Offer the snapshots that the slots now hold, and return them."""
        found = {}
        for cut in table.partial_cuts():
            known, slots = self._snapshots.get(SnapshotId.of(cut)), table.find(cut.slots)
            found[SnapshotId.of(cut)] = (
                known
                if known and known.slots == slots
                else _Snapshot(tuple(s.rank for s in cut.slots), slots)
            )
        while self._copies_cpu_s:
            table.charge(self._copies_cpu_s.pop())
        self._snapshots = found
        self._has_room = table.keeps_copies
        return list(found)

    def parts(self, snapshot: SnapshotId) -> tuple[SnapshotPart, ...]:
        """Return the parts of a snapshot that are here, this node's own first."""
        if (found := self._snapshots.get(snapshot)) is None:
            return ()
        host, port, layout = (
            (self._server.host, self._server.port, found.layout_id) if self._server else ("", 0, "")
        )
        own = SnapshotPart(
            ranks=found.ranks,
            domain=self._domain,
            host=host,
            faster_host=self._named_host,
            port=port,
            layout_id=layout,
        )
        # A copy omits replicated pieces, so it does not have the layout of its original.
        return (
            own,
            *(
                replace(own, ranks=part.ranks, domain=part.domain, is_copy=True, layout_id="")
                for part in found.copies
            ),
        )

    def offer(self, first_rank: int) -> Offer:
        """Tell a new node which snapshots are here, which pieces its predecessor had, and which
        agents hold them (`early_fetch.py`).
        """
        from unbroken.snapshot.transfer import Offer

        had = next((one for ranks, one in self._originals.items() if first_rank in ranks), ())
        snapshots = [(snapshot, self.parts(snapshot)) for snapshot in self._snapshots]
        return Offer(snapshots, [entry.key for entry in had], self.holders.choose(first_rank))

    def contents(self, snapshot: SnapshotId) -> tuple[list[Slot], dict[SnapshotPart, MemorySource]]:
        """Return this node's slots of a snapshot, and its copies."""
        found = self._snapshots.get(snapshot)
        return ([], {}) if found is None else (found.slots, found.copies)

    def adopt_copies(self, snapshot: SnapshotId, copies: dict[SnapshotPart, MemorySource]) -> None:
        """Offer copies from the local disk. They take no memory."""
        if (found := self._snapshots.get(snapshot)) is not None:
            found.copies = copies
            found.is_copy_done = True

    def source(self, snapshot: SnapshotId, rank: int) -> MemorySource:
        """Return the part of a snapshot that holds this rank.

        Raises Damaged if it is gone or corrupt.
        """
        found = self._snapshots.get(snapshot)
        if found and rank in found.ranks:
            with self._lock, contextlib.suppress(ValueError):  # the slots were closed meanwhile
                # Another step in the slots means that the ranks have reused them.
                if found.own is None and (read := NodeSnapshot(found.slots)).step == snapshot.step:
                    found.own = MemorySource.of(read)
                if found.own is not None:
                    return found.own
        if found:
            for copy in found.copies.values():
                if rank in copy.ranks:
                    return copy
        raise Damaged(name_of([rank]), f"step {snapshot.step} is no longer in memory")

    @contextlib.contextmanager
    def peers(
        self,
        snapshot: SnapshotId,
        parts: Sequence[SnapshotPart],
        pace: Callable[[int], None] = lambda size_bytes: None,
    ) -> Iterator[list[PeerSource]]:
        """Connect to the parts of a snapshot on demand.

        A single part is this node's own and needs no connection.
        """
        if len(parts) == 1:
            yield []
            return
        from unbroken.snapshot.transfer import peer_sources

        with peer_sources(self._secret, snapshot, parts, pace) as sources:
            yield sources

    def start_copy(self, order: CopyPart, routes: Routes) -> None:
        """Copy another node's part of a snapshot in the background."""
        parts = tuple(routes.routed(part, part.ranks[0]) for part in (*order.parts, *order.ends))
        self.copies_from = parts[order.source].ranks[0] if order.total else None
        for snapshot, found in self._snapshots.items():
            if snapshot.point < order.keeps_from and found.copies:
                found.copies = {}
                found.changing_bytes = 0
                found.frozen_bytes = 0
                self._has_news = True
        self._copier.submit(self._copy, replace(order, parts=parts, ends=()))

    def is_copy_done(self, snapshot: SnapshotId) -> bool:
        """Return True if the copies have succeeded or failed."""
        return snapshot in self._snapshots and self._snapshots[snapshot].is_copy_done

    def take_news(self) -> bool:
        """Return True if a copy has ended or was dropped since the last call."""
        has_news = self._has_news
        self._has_news = False
        return has_news

    def take_events(self) -> list[EventRecord]:
        """Return new journal events. Of consecutive failed copies, only the first is reported."""
        return [self._events.pop(0) for _ in range(len(self._events))]

    def close(self) -> None:
        """Close the port, and abandon the copy in progress."""
        self._snapshots = {}
        if self._server is not None:
            self._server.close()

    def _copy(self, order: CopyPart) -> None:
        if (found := self._snapshots.get(order.id)) is None:
            return
        if order.total:
            # The process's time includes serving this node's part, which another node copies
            # meanwhile.
            began_s = COST_CLOCK.process_time()
            self._fetch(order, found)
            self._copies_cpu_s.append(COST_CLOCK.process_time() - began_s)
        found.num_orders_done += 1
        found.is_copy_done = found.num_orders_done >= order.total
        self._has_news = True
        self._wake()

    def _fetch(self, order: CopyPart, found: _Snapshot) -> None:
        due_s, part = self._clock.monotonic(), order.parts[order.source]
        lock = threading.Lock()

        def pace(size_bytes: int) -> None:
            """Sleep as the copy's rate limit requires. Raises Damaged if the snapshot is gone."""
            nonlocal due_s
            with lock:  # the streams share the rate
                own_due_s = due_s = due_s + size_bytes / order.bytes_per_s
            while order.id in self._snapshots:
                if (ahead_s := own_due_s - self._clock.monotonic()) <= 0:
                    return
                self._clock.sleep(min(ahead_s, 0.1))
            raise Damaged(
                name_of(part.ranks), "was replaced by a newer snapshot before the copy was complete"
            )

        try:
            if not self._has_room:
                raise UnbrokenError("this node's memory plan has no room for a copy")
            older = [copy for one in self._snapshots.values() for copy in one.copies.values()]
            with self.peers(order.id, order.parts, pace) as peers:
                copy = copy_part(
                    order,
                    peers,
                    self.source(order.id, found.ranks[0]),
                    older,
                    self.layouts,
                    buffers=self._buffers,
                )
            # A new dict, because other threads iterate over it.
            found.copies = found.copies | {part: copy}
            # Keep the originals' lists of pieces for `offer`. They outlive the copy, because a
            # rescued snapshot may have no peer copy.
            self._originals = {one.ranks: one.original for one in found.copies.values()}
            found.frozen_bytes += sum(
                len(one.data) for one in copy.staged.values() if one.piece.kind in STAGED_ONCE
            )
            found.changing_bytes += sum(
                len(one.data) for one in copy.staged.values() if one.piece.kind not in STAGED_ONCE
            )
        except Exception as error:  # noqa: BLE001
            # Without a copy, recovery reads that part from storage. Nothing is reported if the
            # ranks have meanwhile overwritten this snapshot with a newer one.
            if found.own is not None and not found.own.is_intact():
                return
            if not self._is_failing:
                self._events.append(
                    PEER_COPY_FAILED.record(order.id.step, {"reason": describe(error)})
                )
        self._is_failing = part not in found.copies
