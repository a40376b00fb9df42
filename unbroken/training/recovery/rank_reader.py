"""Read the planned step for one rank, by the cheapest way that verifies.

After a plain restart, that is the rank's own slot. Otherwise the pieces come from the node's other
slots, from other nodes' memory, or from the checkpoint. `session/restore.py` is the caller.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Mapping, Set
from functools import partial

from msgspec.structs import replace

from unbroken.agent.client import AgentClient
from unbroken.core.errors import Damaged, UnbrokenError
from unbroken.core.journal.records import MAIN_LINEAGE, CommitEntry, Piece
from unbroken.core.ports import Buffer, Tier
from unbroken.core.protocol.messages import Plan
from unbroken.snapshot.node_snapshot import NodeSnapshot
from unbroken.snapshot.reader import SnapshotReader
from unbroken.store.packs.stored_state import StoredState
from unbroken.training.recovery.memory import from_own_slot, loaders_in, open_snapshot
from unbroken.training.recovery.replica_reads import Loaders, Replicas
from unbroken.training.recovery.sources import (
    InMemory,
    Loaded,
    Shares,
    Substitute,
    is_loaders,
    open_reader,
    planned_commit,
    read_loaders,
    read_state,
)


@dataclasses.dataclass(frozen=True)
class RankReader:
    """Reads one rank's state for a plan. It holds what the rank needs, and where to look.

    Attributes:
        shares: Returns the rank's box (shard) of each sharded tensor.
        wants: Selects the rank's pieces if the ranks hold different ones, as pipeline stages do.
        substitute: Decides what to keep of each restored piece.
        commit: The planned checkpoint, if it is known without reading the log.
        replicas: The ranks with which the first read from storage is shared.
        verifies_first: Verify large tensors before they are loaded, instead of afterwards.
    """

    link: AgentClient
    tier: Tier
    rank: int
    world_size: int
    lineage: str = MAIN_LINEAGE
    shares: Shares = lambda _: {}
    wants: Callable[[Piece], bool] | None = None
    substitute: Substitute | None = None
    commit: CommitEntry | None = None
    replicas: Replicas | None = None
    verifies_first: bool = False

    def read(self, plan: Plan, memory: InMemory) -> Loaded:
        """Return this rank's state. Only a plan that names a checkpoint reads storage.

        Raises:
            Damaged: No source has a valid copy of a piece.
        """
        if self.replicas is not None and (memory.slots or memory.peers):
            self.replicas.decline()  # now, so that the others do not wait for this rank's read
        snapshot = None
        # If the plan names a checkpoint, the slots are only a faster way to its pieces.
        with contextlib.suppress(Damaged) if plan.source == "disk" else contextlib.nullcontext():
            snapshot = (
                open_snapshot(self.link, replace(plan, slots=memory.slots))
                if memory.slots
                else None
            )
        try:
            loaded = self._from_own_slot(plan, snapshot, memory) or self._from_anywhere(
                plan, snapshot, memory
            )
        except Damaged:
            if snapshot is not None:
                snapshot.close()
            raise
        loaded.snapshot = snapshot
        return loaded

    @contextlib.contextmanager
    def read_again(
        self, plan: Plan, memory: InMemory, pointers: Set[str]
    ) -> Iterator[Mapping[str, tuple[Piece, Buffer]]]:
        """Yield some pieces of a plan that was read before.

        The agents keep its snapshot until a newer one is taken.
        """
        reader = dataclasses.replace(
            self, wants=lambda piece: piece.pointer in pointers, substitute=None
        )
        try:
            # The restore has ended, so the agent would never free what it fetched now.
            loaded = reader.read(plan, dataclasses.replace(memory, agent=None))
        except UnbrokenError:  # the agent or a peer has gone, but may have committed the step first
            loaded = reader.read(replace(plan, source="disk"), InMemory())
        with contextlib.closing(loaded):
            yield loaded.pieces

    def _from_own_slot(
        self, plan: Plan, snapshot: NodeSnapshot | None, memory: InMemory
    ) -> Loaded | None:
        """Return the state as this rank captured it, or None if it must be read in another way.

        A damaged slot raises only if no peer could supply its pieces.
        """
        if (
            plan.source != "memory"
            or snapshot is None
            or snapshot.world_size != self.world_size
            or self.wants is not None
        ):
            return None
        try:
            loaded = from_own_slot(
                snapshot,
                self.rank,
                self.shares,
                root=plan.state_root,
                verifies_first=self.verifies_first,
            )
            if loaded is not None and _has_stripes(plan):
                loaded.loaders = loaders_in(snapshot)
            return loaded
        except Damaged:
            if not memory.peers:
                raise
            return None

    def _from_anywhere(self, plan: Plan, snapshot: NodeSnapshot | None, memory: InMemory) -> Loaded:
        stored = None
        if plan.source == "disk":
            stored = StoredState(
                self.tier, self.commit or planned_commit(self.tier, plan, self.lineage)
            )
        with open_reader(plan, snapshot, memory, stored) as reader:
            replicas, read_shared = self.replicas, None
            if replicas is not None and replicas.is_open and stored is not None:
                # Each rank reads some of the saved ranks' loader states, and gets the others from
                # its peers.
                loaders = (
                    _some_loaders(reader, replicas.part_of(reader.world_size))
                    if _has_stripes(plan)
                    else None
                )
                read_shared = partial(replicas.read, reader, stored, loaders=loaders)
            loaded = read_state(
                reader, self.rank, self.shares, self.wants, self.substitute, read_shared=read_shared
            )
            if replicas is not None and replicas.loaders is not None:
                loaded.loaders = [
                    {piece.pointer: (piece, data) for piece, data in own}
                    for _, own in sorted(replicas.loaders.items())
                ]
            elif _has_stripes(plan):
                loaded.loaders = read_loaders(reader)
            return loaded


def _some_loaders(reader: SnapshotReader, ranks: range) -> Loaders:
    return {
        rank: [(piece, bytes(data)) for piece, data in reader.read_rank(rank, is_loaders)]
        for rank in ranks
    }


def _has_stripes(plan: Plan) -> bool:
    """Return True if each unit has its own data stream, whose position another rank may
    have saved.
    """
    return "stripes" in plan.options.get("data", {})
