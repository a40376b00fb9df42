"""A difference is made from what memory still has of the checkpoint before, if that is it to the
bit; nothing else gets into a chain.
"""

from __future__ import annotations

import functools
import random
from collections.abc import Callable

import pytest

from tests.rigs.delta_states import expected_pieces, flipped, state, stored_bytes
from tests.rigs.memory_tier import MemoryTier
from tests.rigs.store_run import WRITER, StillClock, Trainer, load, rank_state, start
from unbroken.core.journal.records import CommitEntry, RootRecord
from unbroken.store import paths
from unbroken.store.logs.log import key_of
from unbroken.store.packs import deltas
from unbroken.store.packs.deltas import Encoding, Remembered
from unbroken.store.repository import Repository


class Memory:
    """What a process still has of the state that it saved last; tests write over it."""

    def __init__(self) -> None:
        self.bytes: dict[tuple[int | None, str], bytearray] = {}
        self.key = (-1, -1)
        self.is_there: Callable[[], bool] = lambda: True
        self.altered: set[str] = set()

    def keep(self, commit: CommitEntry) -> None:
        self.key = key_of(commit)
        self.bytes = {
            (None, part.piece.pointer): bytearray(part.data) for part in state(commit.step)
        }

    def remembered(self) -> Remembered:
        pieces = {name: memoryview(data).toreadonly() for name, data in self.bytes.items()}
        return Remembered(self.key, pieces, lambda: self.is_there(), self.altered)


class Watched(MemoryTier):
    """Counts what is read of packs."""

    num_read = 0

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        self.num_read += path.startswith(paths.PACKS)
        return super().read(path, offset, length)


def save(trainer: Trainer, step: int, memory: Memory | None) -> CommitEntry:
    g = trainer.generation
    written = trainer.repository.write(
        step=step,
        generation=g.number,
        nonce=g.nonce,
        node=0,
        world_size=1,
        logical=state(step),
        per_rank={0: rank_state(step, 0)},
        encoding=Encoding(max_depth=8),
        remembered=None if memory is None or memory.key[0] < 0 else memory.remembered(),
    )
    trainer.journal.add(RootRecord(step=step, state_root=written[0].state_root, rank_roots=()))
    trainer.journal.sync()
    commit = trainer.repository.commit(
        manifests=[written],
        milestone=False,
        journal_head=trainer.journal.head,
        journal_lines=trainer.journal.num_lines,
        writer=WRITER,
        clock=StillClock(),
    )
    if memory is not None:
        memory.keep(commit)
    return commit


def run(
    steps: int,
    memory: Memory | None,
    meddle: Callable[[int, Memory], None] = lambda step, memory: None,
) -> Watched:
    tier = Watched()
    trainer = start(tier, world_size=1)
    for step in range(1, steps + 1):
        save(trainer, step, memory)
        if memory is not None:
            meddle(step, memory)
    return tier


def chunks_of(tier: MemoryTier) -> list[tuple[object, ...]]:
    reader = Repository.open(tier)
    manifests = [manifest for commit in reader.visible() for manifest in reader.manifests(commit)]
    return [
        (chunk.id, chunk.sum, chunk.codec, chunk.base, chunk.stored_bytes)
        for manifest in manifests
        for chunk in manifest.chunks
    ]


def require_exact(tier: MemoryTier, steps: int) -> None:
    reader = Repository.open(tier)
    assert [commit.step for commit in reader.visible()] == list(range(1, steps + 1))
    for commit in reader.visible():
        assert load(reader, commit) == expected_pieces(commit.step)
    assert reader.verify().ok


def test_what_memory_has_is_not_read_back_and_the_same_is_stored() -> None:
    read_back, tier = run(4, None), run(4, memory := Memory())
    assert read_back.num_read > 0 == tier.num_read
    assert [commit.kind for commit in Repository.open(tier).visible()] == ["full"] + [
        "incremental"
    ] * 3
    assert chunks_of(tier) == chunks_of(read_back)
    assert not memory.altered
    require_exact(tier, 4)


@functools.cache
def read_back_bytes() -> int:
    return stored_bytes(run(4, None))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_I3_memory_that_was_altered_gets_into_no_chain_and_is_told(seed: int) -> None:
    """Wherever a stray write strikes between the commit and the next save, though the memory says
    that it is what it was.
    """
    rng = random.Random(seed)
    struck: set[str] = set()

    def strike(step: int, memory: Memory) -> None:
        name = rng.choice([(None, "/w"), (None, "/rows")])
        data = memory.bytes[name]
        for _ in range(rng.choice([1, 1, 1000])):
            data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        if step < 4:
            struck.add(name[1])

    tier = run(4, memory := Memory(), strike)
    require_exact(tier, 4)
    assert memory.altered == struck
    assert stored_bytes(tier) == read_back_bytes(), (
        "the store has what memory has lost: differences all the same"
    )


def test_I3_memory_that_is_being_written_over_is_no_base_and_no_fault() -> None:
    def tear(step: int, memory: Memory) -> None:
        data = memory.bytes[None, "/w"]
        data[: len(data) // 2] = bytes(len(data) // 2)
        memory.is_there = lambda: False

    tier = run(4, memory := Memory(), tear)
    require_exact(tier, 4)
    assert not memory.altered and tier.num_read > 0


def test_I3_a_write_that_begins_between_the_look_and_the_difference_changes_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The digest is that of a copy, and so is the difference: memory may change at any moment
    between.
    """
    memory, plain, num = Memory(), deltas.encode_as, [0]

    def struck(codec: int, *args: object, **more: object) -> object:
        for data in memory.bytes.values():
            data[:] = bytes(len(data))
        num[0] += 1
        return plain(codec, *args, **more)  # type: ignore[arg-type]

    monkeypatch.setattr(deltas, "encode_as", struck)
    require_exact(run(3, memory), 3)
    assert num[0] > 3


@pytest.mark.parametrize("key", [(1, 0), (2, 1), (3, 0)])
def test_memory_of_another_checkpoint_is_not_looked_at(key: tuple[int, int]) -> None:
    def other(step: int, memory: Memory) -> None:
        if step == 2:
            memory.key = key
            memory.is_there = lambda: pytest.fail("looked at")

    require_exact(run(3, Memory(), other), 3)


def test_I3_altered_memory_and_a_damaged_store_leave_a_checkpoint_that_stands_alone() -> None:
    tier = Watched()
    trainer, memory = start(tier, world_size=1), Memory()
    save(trainer, 1, memory)
    memory.bytes[None, "/w"][77] ^= 4
    (manifest,) = trainer.repository.manifests(trainer.repository.visible()[0])
    (w,) = [stored for stored in manifest.pieces if stored.piece.pointer == "/w"]
    chunk = manifest.chunks[w.extents[0].chunk]
    tier._objects[chunk.pack] = flipped(tier.read(chunk.pack), chunk.offset + 9)
    commit = save(trainer, 2, memory)
    assert load(trainer.repository, commit) == expected_pieces(2)
    (manifest,) = trainer.repository.manifests(commit)
    (w,) = [stored for stored in manifest.pieces if stored.piece.pointer == "/w"]
    assert manifest.chunks[w.extents[0].chunk].pack != chunk.pack and not isinstance(
        manifest.chunks[w.extents[0].chunk].base, int
    )
