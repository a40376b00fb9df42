"""Several writing nodes in one process, on the real save path.

Their messages are serialised as they would be on a network.
"""

from __future__ import annotations

import itertools
import math
import struct
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import msgspec
import numpy as np
from msgspec.structs import replace

from tests.rigs.store_run import FACTS, WRITER, CountedNonces, StillClock, rank_state
from unbroken.checkpoint.committer import Committer, LiveJournal
from unbroken.checkpoint.node_state import NodeState
from unbroken.checkpoint.node_writer import NodeWriter
from unbroken.checkpoint.protocol import Receipt, Ticket
from unbroken.core.journal.records import CommitEntry, Keep, Piece
from unbroken.core.ports import Nonces, Tier
from unbroken.core.tensors.ownership import Region
from unbroken.store.packs.stored_state import StoredState
from unbroken.store.repository import Part, Repository
from unbroken.store.tiers.disk import DiskTier

T = TypeVar("T")


def sent(message: T) -> T:
    return msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=type(message))


def tensor(pointer: str, value: np.ndarray, kind: str = "parameter") -> Part:
    return Part(
        Piece(pointer=pointer, dtype=value.dtype.name, shape=value.shape, kind=kind),
        memoryview(value.tobytes()),
    )


def shard(part: Part, rank: int, mesh: Sequence[int]) -> Part:
    """Return a rank's box of a tensor, split as torch does.

    Ranks beyond the mesh are replicas, and so are pieces without dimensions.
    """
    shape = part.piece.shape
    if not shape or not mesh:
        return part
    at = np.unravel_index(rank % math.prod(mesh), mesh)
    splits = itertools.chain(zip(map(int, at), mesh, strict=True), itertools.repeat((0, 1)))
    cuts = [
        slice(min(n, i * -(-n // num)), min(n, (i + 1) * -(-n // num)))
        for n, (i, num) in zip(shape, splits, strict=False)
    ]
    data = np.frombuffer(part.data, np.uint8).reshape(
        *shape, part.size_bytes // max(1, math.prod(shape))
    )[tuple(cuts)]
    piece = replace(
        part.piece,
        shape=data.shape[:-1],
        offsets=tuple(cut.start for cut in cuts),
        global_shape=shape,
    )
    return Part(piece, memoryview(data.tobytes()))


def spread(
    parts: Sequence[Part], step: int, mesh: Sequence[int], num_nodes: int, per_node: int = 1
) -> list[NodeState]:
    """Return each node's state when these pieces are sharded over a mesh."""
    nodes = [range(node * per_node, (node + 1) * per_node) for node in range(num_nodes)]
    return [
        NodeState(
            [shard(p, r, mesh) for r in ranks for p in parts],
            {r: rank_state(step, r) for r in ranks},
        )
        for ranks in nodes
    ]


class Cluster:
    """A committer and one writer per node.

    `tier_of_node` opens the storage for each further node.
    """

    def __init__(
        self,
        repository: Repository,
        journal: LiveJournal,
        nonces: Nonces,
        tier_of_node: Callable[[], Tier] | None = None,
    ) -> None:
        self.repository = repository
        self.journal = journal
        self.committer = Committer(repository, WRITER, StillClock())
        self.fetched_bytes = 0
        tiers = (
            tier_of_node() if tier_of_node else repository.tier
            for _ in range(journal.generation.world_size - 1)
        )
        self._writers = [
            NodeWriter.of(repository),
            *(NodeWriter(tier, repository.lineage, nonces=nonces) for tier in tiers),
        ]

    @classmethod
    def start(cls, tier: Tier, world_size: int, lineage: str = "main") -> Cluster:
        """Create a run, or continue it from its newest checkpoint."""
        nonces = CountedNonces(f"cluster {len(tier.list('runs'))}")
        repository = (
            Repository.open(tier, lineage, nonces)
            if Repository.exists(tier)
            else Repository.create(tier, FACTS, nonces=nonces)
        )
        step, root, source = next(
            ((c.step, c.state_root, "disk") for c in repository.visible()[-1:]), (0, "", "fresh")
        )
        journal = Committer(repository, WRITER, StillClock()).begin(
            step=step,
            root=root,
            source=source,
            nonce=nonces.nonce(),
            world_size=world_size,
            keep=Keep(),
            loaded_root=root,
        )
        return cls(repository, journal, nonces)

    def write(
        self, step: int, states: Sequence[NodeState], *, peers: bool = True, **options: Any
    ) -> tuple[Ticket, list[Receipt]]:
        """Plan a save and write all shares. The order of the nodes changes with the step."""

        def fetch(node: int, regions: Sequence[Region]) -> bytes:
            data = states[node].read(regions)
            self.fetched_bytes += len(data)
            return data

        ticket = self.committer.plan(
            self.journal.generation, step, [sent(state.holdings()) for state in states], **options
        )
        receipts = {
            node: self._writers[node].write(
                sent(ticket),
                node,
                states[node],
                fetch=fetch if peers else None,
                is_intact=lambda: True,
            )
            for node in ((step + i) % len(states) for i in range(len(states)))
        }
        return ticket, [sent(receipts[node]) for node in sorted(receipts)]

    def save(self, step: int, states: Sequence[NodeState], **options: Any) -> CommitEntry:
        return self.committer.commit(*self.write(step, states, **options), self.journal)

    def collect(self, newest: int) -> None:
        self.repository.collect(Keep(newest=newest), writer=WRITER, clock=StillClock())


def contents(tier: Tier, commit: CommitEntry) -> dict[str, bytes]:
    """Return the logical pieces of a checkpoint as global tensors."""
    state = StoredState(tier, commit)
    return {stored.piece.pointer: bytes(data) for stored, data in state.read(state.pieces)}


def bytes_of(parts: Sequence[Part]) -> dict[str, bytes]:
    return {part.piece.pointer: bytes(part.data) for part in parts}


def golden_state(step: int) -> list[Part]:
    return [
        tensor("/model/w", np.arange(7 * 30, dtype="<f4").reshape(7, 30) * step),
        tensor("/model/b", np.full(2, step, "<i8")),
        tensor("/model/empty", np.zeros((0, 3), "<f4")),
        Part(Piece(pointer="/step", dtype="py:int"), memoryview(struct.pack("<q", step))),
    ]


def write_golden(root: str) -> None:
    """Write the golden run of format 7: three nodes shard by rows, then two by columns.

    The first step is pruned.
    """
    cluster = Cluster.start(DiskTier(root), 6)
    for step in (1, 2):
        cluster.save(step, spread(golden_state(step), step, (3, 2), 3, 2))
    cluster = Cluster.start(DiskTier(root), 2)
    cluster.save(3, spread(golden_state(3), 3, (1, 2), 2), milestone=True)
    cluster.collect(2)
