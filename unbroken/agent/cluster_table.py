"""The coordinator's view of the memory snapshots on all nodes.

`SnapshotRegistry` asks it which snapshots are complete. A node's *part* of a snapshot consists of
the slots of its ranks, and another node keeps a *peer copy* of it. For example, step 90 on three
nodes is complete if nodes 0 and 1 have their parts, and node 1 also has a copy of the lost node
2's. To *hold* a snapshot is to keep the ranks from overwriting it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import NamedTuple

from unbroken.agent.directory import Directory
from unbroken.agent.inventories import Inventories, RemoteSnapshot
from unbroken.agent.node_memory import NodeMemory
from unbroken.agent.peer_copy import complete_set
from unbroken.agent.peer_messages import CopyPart
from unbroken.checkpoint.restore_plan import MemoryCut
from unbroken.core.protocol.messages import SnapshotPart
from unbroken.core.protocol.vector_clock import ClockEntry, newest_positions
from unbroken.health.network.routes import Routes
from unbroken.snapshot.slot_table import SlotTable, SnapshotId

LOCAL = ""
"""Stands for the coordinator among the agent ids."""


class _Choice(NamedTuple):
    """The parts that make up a snapshot, each with its agent, or none if it is incomplete.

    The last three fields tell whether this cached result is current: this node's parts, and the
    versions of the `RemoteSnapshot`.
    """

    parts: dict[SnapshotPart, str]
    has_copy: bool
    local: tuple[SnapshotPart, ...]
    originals_version: int
    version: int

    def is_current(self, local: tuple[SnapshotPart, ...], remote: RemoteSnapshot) -> bool:
        if self.parts and not self.has_copy:  # copies that come or go do not matter then
            return (
                self.local[:1] == local[:1] and self.originals_version == remote.originals_version
            )
        return self.local == local and self.version == remote.version


class ClusterTable(SlotTable):
    """This node's slots and the followers' inventories.

    Without followers it behaves as a `SlotTable`.

    A snapshot is a cut when the part of every node, or a peer's copy of it, is in memory. Holding a
    cut takes a round trip, and `hold` returns False until all followers have confirmed. The
    registry keeps the previous cut until the new one is also copied or committed, so there is
    always one step that all nodes can restore (I15).

    Attributes:
        inventories: The last inventory of each follower.
        to_hold: The snapshots that followers must protect.
        inherited: The generation of a lost coordinator. A copy may stand in for this node's part of
            its snapshots.
    """

    def __init__(self, memory: NodeMemory) -> None:
        super().__init__()
        self.memory = memory
        self._copied: SnapshotId | None = None
        self.inventories = Inventories()
        self._choices: dict[SnapshotId, _Choice] = {}
        # Snapshots that were dropped here. The followers keep them until the next generation opens.
        self._given_up: set[SnapshotId] = set()
        self._clocks: dict[bool, list[ClockEntry]] = {}
        self._clocks_of: object = None
        self.to_hold: frozenset[SnapshotId] = frozenset()
        self.inherited = -1
        self._requested: set[MemoryCut] = set()
        self._unconfirmed: set[MemoryCut] = set()

    @property
    def is_confirming(self) -> bool:
        """True while a complete snapshot waits for the followers to hold it."""
        return bool(self._unconfirmed)

    def parts(self, cut: MemoryCut) -> dict[SnapshotPart, str]:
        """Return parts that make up the snapshot, in rank order, each with its agent.

        Returns {} if it is incomplete.
        """
        return self._choose(SnapshotId.of(cut)).parts

    def cuts(self) -> list[MemoryCut]:
        self.memory.update(self)
        partial = self.partial_cuts()
        own = set(map(SnapshotId.of, partial))
        self._choices = {
            snapshot: self._choose(snapshot) for snapshot in own | self.inventories.snapshots.keys()
        }
        found = [cut for cut in partial if self.parts(cut)]

        # This node may have no slot of a complete snapshot: in a rescue, other nodes may have
        # written the snapshots of all its ranks. Such a cut has no local slots, hence `cut(())`.
        self._given_up &= self.inventories.snapshots.keys()
        for snapshot, choice in self._choices.items():
            is_remote = snapshot not in own and snapshot not in self._given_up
            if (
                is_remote
                and choice.parts
                and (not choice.has_copy or snapshot.generation == self.inherited)
            ):
                found.append(snapshot.cut(()))
        return sorted(found, key=SnapshotId.of, reverse=True)

    def copy_orders(
        self, cut: MemoryCut, bytes_per_s: float, routes: Callable[[], Routes]
    ) -> list[tuple[str, CopyPart]]:
        """Return the orders, each with its agent, that give every part of a cut a copy.

        They are returned once per cut.
        """
        snapshot = SnapshotId.of(cut)
        if snapshot == self._copied or not self.needs_copies(cut):
            return []
        self._copied, agents = snapshot, self.parts(cut)
        advice = routes()
        return Directory(tuple(agents)).copy_orders(
            snapshot, tuple(agents.values()), bytes_per_s, advice.avoided, advice.risks
        )

    def needs_copies(self, cut: MemoryCut) -> bool:
        """Return True if a cut spans several nodes, none of which is lost, and some have not
        finished their copy.
        """
        snapshot = SnapshotId.of(cut)
        remote, choice = self._remote(snapshot), self._choose(snapshot)
        is_done = (self.memory.is_copy_done(snapshot) or not cut.slots) and not remote.num_copying
        return len(choice.parts) > 1 and not is_done and not choice.has_copy

    def clock(self, *, of_copies: bool = False) -> list[ClockEntry]:
        """Return the snapshots' vector clock: the generation and step of each rank's newest
        snapshot, or with `of_copies`, of its newest peer copy.
        """
        local = {snapshot: self.memory.parts(snapshot) for snapshot in self.memory.update(self)}
        if self._clocks_of != (local, self.inventories.parts_version):
            self._clocks_of = (local, self.inventories.parts_version)
            self._clocks = {}
        if of_copies not in self._clocks:
            self._clocks[of_copies] = self._clock(local, of_copies=of_copies)
        return self._clocks[of_copies]

    def _clock(self, local: Collection[SnapshotId], *, of_copies: bool) -> list[ClockEntry]:
        ranks_at: dict[tuple[int, int], set[int]] = {}
        for snapshot in {*local, *self.inventories.snapshots}:
            ranks = ranks_at.setdefault((snapshot.generation, snapshot.step), set())
            for parts in (self.memory.parts(snapshot), *self._remote(snapshot).parts.values()):
                wanted = parts[1:] if of_copies else parts[:1]
                for part in wanted:
                    ranks.update(part.ranks)
        return newest_positions(ranks_at)

    def missing(self, generation: int, step: int, world_size: int) -> list[int]:
        present: set[int] = set()
        for snapshot, remote in self.inventories.snapshots.items():
            if (snapshot.generation, snapshot.step) == (generation, step) and snapshot.at_boundary:
                present.update(*(parts[0].ranks for parts in remote.parts.values()))
        return [
            rank for rank in super().missing(generation, step, world_size) if rank not in present
        ]

    def hold(self, cut: MemoryCut) -> bool:
        if not super().hold(cut):
            return False
        self._requested.add(cut)
        return not self._remote(SnapshotId.of(cut)).num_unheld

    def drop(self, cut: MemoryCut) -> None:
        super().drop(cut)
        self._given_up.add(SnapshotId.of(cut))

    def discard_after(self, step: int) -> None:
        super().discard_after(step)
        self._given_up.update(
            snapshot for snapshot in self.inventories.snapshots if snapshot.step > step
        )

    def sweep(self, needed: Collection[MemoryCut], world_size: int) -> None:
        """Set `to_hold`, and close the slots that have no further use.

        `needed` are the cuts that all nodes hold. A cut that the followers have yet to confirm is
        kept too, but only if `hold` has asked for it again since the last call.
        """
        kept = self._requested | set(needed)
        self._requested = set()
        for cut in self._unconfirmed - kept:
            self.release(cut)
        self._unconfirmed = kept - set(needed)
        self.to_hold = frozenset(map(SnapshotId.of, kept))
        super().sweep(kept, world_size)
        self.memory.update(self)

    def _remote(self, snapshot: SnapshotId) -> RemoteSnapshot:
        return self.inventories.snapshots.get(snapshot) or RemoteSnapshot()

    def _choose(self, snapshot: SnapshotId) -> _Choice:
        """Choose the parts of a snapshot.

        That visits every node, so it is done only if they may be complete and have changed.
        """
        local, remote = self.memory.parts(snapshot), self._remote(snapshot)
        known = self._choices.get(snapshot)
        if known is not None and known.is_current(local, remote):
            return known
        parts: dict[SnapshotPart, str] = {}
        if sum(len(part.ranks) for part in local) + remote.num_ranks >= snapshot.world_size:
            found = dict.fromkeys(local, LOCAL)
            found |= {part: agent for agent, of_node in remote.parts.items() for part in of_node}
            parts = {part: found[part] for part in complete_set(found, snapshot.world_size)}
        choice = _Choice(
            parts,
            any(part.is_copy for part in parts),
            local,
            remote.originals_version,
            remote.version,
        )
        self._choices[snapshot] = choice
        return choice
