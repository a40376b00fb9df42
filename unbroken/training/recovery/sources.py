"""Read the pieces that one rank needs for a restore plan, from any mesh and any mix of sources.

The sources are this node's memory, other nodes' memory and the checkpoint. `memory.py` has a faster
path for a rank that finds its own, unchanged shards on its node.
"""

from __future__ import annotations

import contextlib
import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from unbroken.agent.client import AgentClient
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import MAIN_LINEAGE, CommitEntry, Piece
from unbroken.core.ports import Buffer, Tier
from unbroken.core.protocol.messages import Plan, SlotSource, SnapshotPart
from unbroken.core.tensors.boxes import Box
from unbroken.snapshot.memory_source import Entry, MemorySource, Source
from unbroken.snapshot.node_snapshot import NodeSnapshot, Staged
from unbroken.snapshot.reader import SnapshotReader
from unbroken.snapshot.slot_table import SnapshotId
from unbroken.snapshot.slots import Hashes, checksum
from unbroken.state.per_rank import shares_with_first
from unbroken.store.packs.stored_state import StoredState
from unbroken.store.repository import Repository
from unbroken.training.recovery.agent_reads import read_through_agent

Shares = Callable[[Iterable[Piece]], Mapping[str, Box]]
"""Given descriptions of full tensors, returns this rank's box of each one that is sharded here."""

Substitute = Callable[[Piece, Buffer, dict[str, Hashes]], Buffer]
"""Given a piece that was just read and the hashes so far, returns the buffer to keep for it."""


@dataclass
class Loaded:
    """The state that one rank has read.

    Attributes:
        pieces: The data by pointer. For a sharded tensor, only this rank's box.
        own: The step has this rank's per-rank pieces. False for a rank that a larger job has added.
        snapshot: The memory snapshot that `pieces` may be views of, mapped until `close`.
        hashes: The hashes of the restored pieces.
        unverified: The pieces that `memory.check_copied` has yet to verify.
        loaders: Every rank's loader state, if this rank may take over other ranks' data.
        bytes_from: The bytes read from "memory", "peer" and "storage", and those that a "replica"
            has read from storage.
        root: The state root, if the source vouches for it. It does not for pieces that were
            assembled or mixed.
        is_as_captured: Each piece is one that a rank has put into a memory snapshot.
    """

    pieces: dict[str, tuple[Piece, Buffer]]
    own: bool
    snapshot: NodeSnapshot | None = None
    hashes: dict[str, Hashes] = field(default_factory=dict)
    unverified: dict[str, Staged] = field(default_factory=dict)
    loaders: list[dict[str, tuple[Piece, Buffer]]] = field(default_factory=list)
    bytes_from: Counter[str] = field(default_factory=Counter)
    root: str = ""
    is_as_captured: bool = False

    def close(self) -> None:
        """Unmap the slots. The pieces' buffers become invalid."""
        self.pieces.clear()
        self.unverified.clear()
        self.loaders.clear()
        if self.snapshot is not None:
            self.snapshot.close()


@dataclass(frozen=True)
class InMemory:
    """Where a step is in memory: in this node's `slots`, and in `peers`, nearest first, whose
    agents accept `secret`. With an `agent`, the ranks of this node share what they read from them.
    """

    slots: tuple[SlotSource, ...] = ()
    peers: Sequence[SnapshotPart] = ()
    secret: bytes = field(default=b"", repr=False)
    agent: AgentClient | None = field(default=None, compare=False)


def planned_commit(tier: Tier, plan: Plan, lineage: str = MAIN_LINEAGE) -> CommitEntry:
    """Find the checkpoint of a plan in the log. Raises Damaged if it is not visible."""
    for commit in Repository.open(tier, lineage).visible(lossy=True):
        if (commit.step, commit.generation) == (plan.step, plan.stored_generation):
            return commit
    raise Damaged(
        "log",
        f"the commit of step {plan.step}, generation {plan.stored_generation}, is not visible",
    )


@contextlib.contextmanager
def open_reader(
    plan: Plan, local: NodeSnapshot | None, memory: InMemory, stored: StoredState | None
) -> Iterator[SnapshotReader]:
    """Yield a reader over this node's snapshot, the peers and the checkpoint, as far as they are
    given.
    """
    sources: list[Source] = [] if local is None else [MemorySource.of(local)]
    if not memory.peers:
        yield SnapshotReader(sources, stored)
        return
    # A single node does not load the HTTP server.
    from unbroken.snapshot.transfer import peer_sources

    snapshot = SnapshotId(
        plan.step, plan.stored_generation, plan.milestone, plan.stored_world_size, not plan.early
    )

    def read_shared(
        entries: Sequence[Entry], holders: Sequence[int]
    ) -> Iterator[tuple[Entry, memoryview, str]]:
        if memory.agent is not None:
            parts = [memory.peers[number - len(sources)] for number in holders]
            yield from read_through_agent(memory.agent, snapshot, entries, parts)

    with peer_sources(memory.secret, snapshot, memory.peers) as peers:
        yield SnapshotReader([*sources, *peers], stored, read_shared)


def read_state(
    reader: SnapshotReader,
    rank: int,
    shares: Shares = lambda _: {},
    wants: Callable[[Piece], bool] | None = None,
    substitute: Substitute | None = None,
    *,
    read_shared: Callable[[Mapping[str, Box | None], Callable[[Piece, Buffer], None]], None]
    | None = None,
) -> Loaded:
    """Read and verify one rank's state.

    Args:
        reader: The step to read.
        rank: This rank. If the step was saved by fewer ranks, it gets only rank 0's environment, to
            compare its own with.
        shares: Returns the box (shard) of each sharded tensor that this rank needs.
        wants: Selects the pieces, such as those of one pipeline stage.
        substitute: Decides what to keep of each restored piece.
        read_shared: Reads the pieces that are not per rank together with other ranks, and passes
            each to the function that it gets.

    Raises:
        Damaged: No source has a valid copy of a piece.
    """
    loaded = Loaded({}, own=rank < reader.world_size, bytes_from=reader.bytes_from)
    own = (
        reader.read_rank(rank)
        if loaded.own
        else reader.read_rank(0, lambda piece: piece.role == "compared")
    )
    own = [(piece, data) for piece, data in own if wants is None or wants(piece)]
    # Where the ranks' state differs, rank 0's copy is stored as the logical piece. A rank with its
    # own copy does not take that one.
    is_shared, replaced = shares_with_first(own), {piece.pointer for piece, _ in own}
    wanted = [
        piece
        for piece in filter(wants, reader.pieces.values())
        if is_shared(piece) and piece.pointer not in replaced
    ]
    boxes = shares(wanted)

    def take(piece: Piece, data: Buffer) -> None:
        loaded.pieces[piece.pointer] = piece, data
        if piece.role == "restored":
            found = reader.checksums.get(piece.pointer) or checksum(data)
            loaded.hashes[piece.pointer] = Hashes(found, found)
            if substitute is not None:
                loaded.pieces[piece.pointer] = piece, substitute(piece, data, loaded.hashes)

    logical = {piece.pointer: boxes.get(piece.pointer) for piece in wanted}
    if read_shared is not None:
        read_shared(logical, take)
    shared = reader.read(logical) if read_shared is None else ()
    for piece, data in itertools.chain(shared, own):
        take(piece, data)
    loaded.is_as_captured = not reader.has_assembled
    # The checkpoint's root describes this state only if all pieces were read whole.
    if not boxes and len(wanted) == len(reader.pieces):
        loaded.root = reader.verified_root
    return loaded


def read_loaders(reader: SnapshotReader) -> list[dict[str, tuple[Piece, Buffer]]]:
    """Read every rank's loader state, for a rank that may take over others' units.

    Raises Damaged if it does not verify.
    """
    return [
        {piece.pointer: (piece, data) for piece, data in reader.read_rank(rank, is_loaders)}
        for rank in range(reader.world_size)
    ]


def is_loaders(piece: Piece) -> bool:
    """Return True if the piece is part of a data loader's own state."""
    return (piece.pointer + "/").startswith("/loader/")
