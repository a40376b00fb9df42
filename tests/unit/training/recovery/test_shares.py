"""Sharded state behind a plan: each rank gets its box, from the memory of all ranks or from few
more bytes of the folder than it holds.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping

import numpy as np
import pytest
import torch

from tests.rigs.agent_end import AgentEnd
from tests.rigs.memory_tier import MemoryTier
from tests.rigs.restoring import from_disk, from_memory
from tests.rigs.stack_run import plan_for
from tests.rigs.store_run import WRITER, StillClock, start
from unbroken.checkpoint.committer import Committer, LiveJournal
from unbroken.checkpoint.node_state import NodeState
from unbroken.checkpoint.node_writer import NodeWriter
from unbroken.core.codec.digest import digest, state_root
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import CommitEntry, Piece
from unbroken.core.protocol.messages import Plan
from unbroken.core.tensors.boxes import Box, whole
from unbroken.snapshot.capture.copying import plan_slot
from unbroken.snapshot.capture.slot_writer import write_slot
from unbroken.snapshot.slots import checksum, slot_bytes
from unbroken.state.flatten import view
from unbroken.state.tensors import name_of
from unbroken.state.tree import Item
from unbroken.store import paths
from unbroken.store.packs.parts import Part
from unbroken.training.recovery.sources import Shares

VALUE = torch.randn(5003, 700, generator=torch.Generator().manual_seed(3))
SMALL = torch.arange(5.0)
TENSORS = {
    "/model/parameters/w": VALUE,
    "/model/parameters/b": SMALL,
    "/model/parameters/h": VALUE.bfloat16(),
}
"""The last is a copy of the first in half precision, which takes no bytes in a checkpoint."""


def rows(shape: tuple[int, ...], rank: int, world_size: int) -> Box:
    size = math.ceil(shape[0] / world_size)
    start = min(rank * size, shape[0])
    return Box((start, *(0,) * (len(shape) - 1)), (min(size, shape[0] - start), *shape[1:]))


def columns(shape: tuple[int, ...], rank: int, world_size: int) -> Box:
    if len(shape) == 1:
        return whole(shape)
    return Box((0, rank * shape[1] // world_size), (shape[0], shape[1] // world_size))


def part(value: torch.Tensor, box: Box) -> torch.Tensor:
    return value[box.slices(whole(tuple(value.shape)))].contiguous()


def items(rank: int, world_size: int) -> list[Item]:
    found = [Item(Piece(pointer="/counters", dtype="py:int", kind="counter"), b"7")]
    for pointer, value in TENSORS.items():
        box = rows(tuple(value.shape), rank, world_size)
        shape = tuple(value.shape)
        piece = Piece(
            pointer=pointer,
            dtype=name_of(value.dtype),
            shape=box.shape,
            kind="parameter",
            global_shape=shape,
            offsets=box.offsets,
        )
        found.append(Item(piece, part(value, box)))
    return found


def shares(cut, rank: int, world_size: int) -> Shares:
    def of(stored: Iterable[Piece]) -> Mapping[str, Box]:
        return {p.pointer: cut(p.shape, rank, world_size) for p in stored if p.kind == "parameter"}

    return of


def raw(tensor: torch.Tensor) -> bytes:
    return tensor.contiguous().view(-1).view(torch.uint8).numpy().tobytes()


# -- disk ------------------------------------------------------------------------------------------


class Counting(MemoryTier):
    """Counts the bytes that are read of packs."""

    num_bytes = 0

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        data = super().read(path, offset, length)
        self.num_bytes += len(data) if path.startswith(paths.PACKS) else 0
        return data


@pytest.fixture(scope="module")
def stored() -> tuple[Counting, CommitEntry]:
    """A checkpoint as the agent makes it of four ranks' shards."""
    tier = Counting()
    trainer = start(tier, world_size=4)
    state = NodeState(
        [Part(item.piece, view(item)) for rank in range(4) for item in items(rank, 4)],
        {rank: () for rank in range(4)},
    )
    committer = Committer(trainer.repository, WRITER, StillClock())
    ticket = committer.plan(trainer.generation, 7)
    commit = committer.commit(
        ticket,
        [NodeWriter.of(trainer.repository).write(ticket, 0, state)],
        LiveJournal(tier, "main", trainer.generation),
    )
    return tier, commit


def test_the_root_is_that_of_whole_tensors(stored: tuple[Counting, CommitEntry]) -> None:
    pieces = [
        (Piece(pointer=p, dtype=name_of(v.dtype), shape=tuple(v.shape)), digest(raw(v)))
        for p, v in TENSORS.items()
    ]
    assert stored[1].state_root == state_root(
        [*pieces, (Piece(pointer="/counters", dtype="py:int"), digest(b"7"))]
    )


@pytest.mark.parametrize("world_size", [1, 2, 3, 4])
def test_a_rank_reads_its_rows_and_little_else(
    stored: tuple[Counting, CommitEntry], world_size: int
) -> None:
    tier, commit = stored
    for rank in range(world_size):
        tier.num_bytes = 0
        loaded = from_disk(tier, plan_for(commit), rank, shares=shares(rows, rank, world_size))
        share = 0
        for pointer, value in TENSORS.items():
            box = rows(tuple(value.shape), rank, world_size)
            piece, data = loaded.pieces[pointer]
            assert (piece.shape, piece.offsets, piece.global_shape) == (
                box.shape,
                box.offsets,
                tuple(value.shape),
            )
            assert bytes(data) == raw(part(value, box))
            assert loaded.hashes[pointer].checksum == checksum(data)
            share += box.volume * value.itemsize * (value.dtype is torch.float32)
        master = VALUE.nbytes  # which the copy is made of
        assert share <= tier.num_bytes <= master + share + (2 << 20) + 4096, (
            "at most the rest of two chunks"
        )
        assert not loaded.root, "the ranks must compute the root of shards together"


def test_columns_come_out_of_whole_rows(stored: tuple[Counting, CommitEntry]) -> None:
    tier, commit = stored
    for rank in range(2):
        loaded = from_disk(tier, plan_for(commit), rank, shares=shares(columns, rank, 2))
        assert bytes(loaded.pieces["/model/parameters/w"][1]) == raw(
            part(VALUE, columns((5003, 700), rank, 2))
        )
        assert bytes(loaded.pieces["/model/parameters/b"][1]) == raw(SMALL)


def test_I3_damage_in_a_ranks_rows_is_noticed_by_that_rank(
    stored: tuple[Counting, CommitEntry],
) -> None:
    tier, commit = stored
    (pack,) = tier.list(paths.PACKS)
    broken = Counting(tier.snapshot())
    data = bytearray(tier.read(pack))
    data[data.find(raw(VALUE[10:11]))] ^= 1
    broken.delete(pack)
    broken.create(pack, [bytes(data)])
    with pytest.raises(Damaged, match="does not match its digest"):
        from_disk(broken, plan_for(commit), 0, shares=shares(rows, 0, 4))
    # By others, too, as the copy is made of all of it.
    with pytest.raises(Damaged, match="does not match its digest"):
        from_disk(broken, plan_for(commit), 3, shares=shares(rows, 3, 4))


# -- memory ----------------------------------------------------------------------------------------


@pytest.fixture
def agent() -> Iterator[AgentEnd]:
    """Holds a cut of step 7 on four ranks."""
    made = AgentEnd()
    for rank in range(4):
        own = items(rank, 4)
        index = plan_slot(own, generation=2, step=7, rank=rank, world_size=4, milestone=False)
        write_slot(made.table.need(rank, slot_bytes(index), 1)[0], index, own)
    yield made
    made.close()


def plan(agent: AgentEnd) -> Plan:
    (cut,) = agent.table.cuts()
    return Plan(
        generation=3,
        step=7,
        source="memory",
        stored_generation=2,
        slots=cut.slots,
        stored_world_size=4,
    )


@pytest.mark.parametrize(
    ("cut", "world_size"), [(rows, 4), (rows, 3), (rows, 1), (columns, 2), (rows, 6)]
)
def test_a_rank_of_any_mesh_cuts_its_box_out_of_the_memory_of_all(
    agent: AgentEnd, cut, world_size: int
) -> None:
    for rank in range(world_size):
        loaded = from_memory(agent.link, plan(agent), rank, shares(cut, rank, world_size))
        for pointer, value in TENSORS.items():
            box = cut(tuple(value.shape), rank, world_size)
            piece, data = loaded.pieces[pointer]
            assert (piece.shape, piece.offsets, piece.global_shape) == (
                box.shape,
                box.offsets,
                tuple(value.shape),
            )
            assert bytes(data) == raw(part(value, box))
        loaded.close()


def test_a_rank_that_is_not_sharded_gets_whole_tensors(agent: AgentEnd) -> None:
    loaded = from_memory(agent.link, plan(agent), 0)
    assert {p: bytes(data) for p, (_, data) in loaded.pieces.items() if p in TENSORS} == {
        p: raw(v) for p, v in TENSORS.items()
    }
    assert np.frombuffer(loaded.pieces["/counters"][1], np.uint8).tobytes() == b"7"
    loaded.close()
