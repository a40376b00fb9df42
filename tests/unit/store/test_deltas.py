"""Checkpoints stored as differences: read exactly, chains bounded, whole without what they do not
need, damage found and named.
"""

from __future__ import annotations

import time
from unittest.mock import Mock

import msgspec
import pytest

from tests.rigs.delta_states import expected_pieces, flipped, state, stored_bytes
from tests.rigs.memory_tier import MemoryTier
from tests.rigs.store_run import WRITER, StillClock, Trainer, load, rank_state, start
from unbroken.core.codec.planes import IDENTITY, Unpacked
from unbroken.core.errors import Damaged, Transient
from unbroken.core.journal.records import CommitEntry, Keep, RootRecord
from unbroken.store import paths
from unbroken.store.packs import loading
from unbroken.store.packs.deltas import Encoding
from unbroken.store.packs.loading import Chunks
from unbroken.store.repository import Repository


def save(
    trainer: Trainer,
    step: int,
    encoding: Encoding | None = Encoding(max_depth=3),  # noqa: B008
) -> CommitEntry:
    g = trainer.generation
    written = trainer.repository.write(
        step=step,
        generation=g.number,
        nonce=g.nonce,
        node=0,
        world_size=g.world_size,
        logical=state(step),
        per_rank={0: rank_state(step, 0)},
        encoding=encoding,
    )
    trainer.journal.add(RootRecord(step=step, state_root=written[0].state_root, rank_roots=()))
    trainer.journal.sync()
    return trainer.repository.commit(
        manifests=[written],
        milestone=False,
        journal_head=trainer.journal.head,
        journal_lines=trainer.journal.num_lines,
        writer=WRITER,
        clock=StillClock(),
    )


def test_a_save_that_cannot_read_its_base_keeps_no_checkpoint_from_retention(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    trainer = start(MemoryTier(), world_size=1)
    save(trainer, 1)
    with monkeypatch.context() as patch, pytest.raises(Transient):
        patch.setattr("unbroken.store.repository.load_manifest", Mock(side_effect=Transient("503")))
        save(trainer, 2)
    save(trainer, 2)
    trainer.repository.collect(Keep(newest=1), writer=WRITER, clock=StillClock())
    assert [commit.step for commit in trainer.repository.visible()] == [2]


def test_differences_are_smaller_and_read_exactly() -> None:
    tier = MemoryTier()
    trainer = start(tier, world_size=1)
    save(trainer, 1)
    first = stored_bytes(tier)
    for step in (2, 3):
        save(trainer, step)
    assert stored_bytes(tier) - first < 2 * 0.35 * first, (
        "w as differences, one row, and nothing of the frozen layer"
    )
    reader = Repository.open(tier)
    assert [commit.kind for commit in reader.visible()] == ["full", "incremental", "incremental"]
    for commit in reader.visible():
        assert load(reader, commit) == expected_pieces(commit.step)
    report = reader.verify()
    assert report.ok, report.bad


def test_chains_end_at_the_depth_that_is_asked_for() -> None:
    tier = MemoryTier()
    trainer = start(tier, world_size=1)
    depths = []
    for step in range(1, 9):
        save(trainer, step, Encoding(max_depth=3))
        (manifest,) = trainer.repository.manifests(trainer.repository.visible()[-1])
        (w,) = [s for s in manifest.pieces if s.piece.pointer == "/w"]
        chunk, depth = manifest.chunks[w.extents[0].chunk], 0
        while isinstance(chunk.base, int):
            chunk, depth = manifest.chunks[chunk.base], depth + 1
        depths.append(depth)
    assert depths == [0, 1, 2, 3, 0, 1, 2, 3]
    assert load(trainer.repository, trainer.repository.visible()[-1]) == expected_pieces(8)


def test_I2_what_a_difference_is_from_stays_when_its_own_checkpoint_goes() -> None:
    tier = MemoryTier()
    trainer = start(tier, world_size=1)
    for step in range(1, 6):
        save(trainer, step, Encoding(max_depth=8))
        trainer.collect(keep_newest=1)
    reader = Repository.open(tier)
    (only,) = reader.visible()
    assert load(reader, only) == expected_pieces(5)
    assert reader.verify().ok
    for _ in range(4):
        save(trainer, trainer.repository.visible()[-1].step + 1, None)
        trainer.collect(keep_newest=1)
    (manifest,) = trainer.repository.manifests(trainer.repository.visible()[-1])
    assert set(tier.list(paths.PACKS)) == {chunk.pack for chunk in manifest.chunks}, (
        "nothing is kept that nobody needs"
    )


def test_without_encoding_no_chunk_has_a_codec() -> None:
    tier = MemoryTier()
    trainer = start(tier, world_size=1)
    commit = save(trainer, 1, None)
    (manifest,) = trainer.repository.manifests(commit)
    assert {chunk.codec for chunk in manifest.chunks} == {IDENTITY}


def test_a_damaged_base_ends_those_that_need_it_and_no_other() -> None:
    tier = MemoryTier()
    trainer = start(tier, world_size=1)
    save(trainer, 1, None)
    for step in (2, 3):
        save(trainer, step)
    (manifest,) = trainer.repository.manifests(trainer.repository.visible()[1])
    (w,) = [s for s in manifest.pieces if s.piece.pointer == "/w"]
    chunk = manifest.chunks[w.extents[0].chunk]
    tier._objects[chunk.pack] = flipped(tier.read(chunk.pack), chunk.offset + 9)
    reader = Repository.open(tier)
    first, second, third = reader.visible()
    assert load(reader, first) == expected_pieces(1)
    for commit in (second, third):
        with pytest.raises(Damaged) as caught:
            load(reader, commit)
        assert caught.value.path == chunk.pack
    assert [path for path, _ in reader.verify().bad] == [chunk.pack]
    save(trainer, 4)
    assert load(reader, trainer.repository.visible()[-1]) == expected_pieces(4), (
        "what cannot be read is no base"
    )


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"base": 99}, "names chunk 99 as its base"),
        ({"base": msgspec.UNSET}, "a delta without a base"),
        ({"codec": 0}, "has a digest of its stored bytes"),
        ({"sum": msgspec.UNSET}, "lacks a digest of its stored bytes"),
    ],
)
def test_a_table_that_cannot_be_is_refused(change: dict[str, object], words: str) -> None:
    from unbroken.store.packs.manifests import check_manifest

    trainer = start(MemoryTier(), world_size=1)
    save(trainer, 1)
    (manifest,) = trainer.repository.manifests(save(trainer, 2))
    number = next(n for n, chunk in enumerate(manifest.chunks) if chunk.base is not msgspec.UNSET)
    table = list(manifest.chunks)
    table[number] = msgspec.structs.replace(table[number], **change)
    with pytest.raises(Damaged, match=words):
        check_manifest(msgspec.structs.replace(manifest, chunks=tuple(table)), "manifest")


class Flaky(MemoryTier):
    """Gives a changed byte at one read of a pack; the next time it is right."""

    left = -1

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        data = super().read(path, offset, length)
        self.left -= path.startswith(paths.PACKS)
        return flipped(data, len(data) // 2) if self.left == 0 else data


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("nth", [1, 2, 3, 4])
def test_I3_a_read_of_a_chain_that_goes_wrong_once_is_made_again(nth: int) -> None:
    """Only the end of a chain is verified at first; where that is wrong each of it is."""
    tier = Flaky()
    trainer = start(tier, world_size=1)
    for step in range(1, 5):
        save(trainer, step, Encoding(max_depth=8))
    (manifest,) = trainer.repository.manifests(trainer.repository.visible()[-1])
    (w,) = [s for s in manifest.pieces if s.piece.pointer == "/w"]
    tier.left = nth
    ((_, data),) = trainer.repository.read_pieces(manifest, [w])
    assert tier.left < 0 and data == expected_pieces(4)["/w"]


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("which", range(4))
def test_I3_whichever_of_a_chain_is_damaged_is_named(which: int) -> None:
    tier = MemoryTier()
    trainer = start(tier, world_size=1)
    for step in range(1, 5):
        save(trainer, step, Encoding(max_depth=8))
    (manifest,) = trainer.repository.manifests(trainer.repository.visible()[-1])
    (w,) = [s for s in manifest.pieces if s.piece.pointer == "/w"]
    chain = [manifest.chunks[w.extents[0].chunk]]
    while isinstance(chain[-1].base, int):
        chain.append(manifest.chunks[chain[-1].base])
    assert len(chain) == 4
    for at in (0, 20, chain[which].stored_bytes - 1):
        raw = tier.read(chain[which].pack)
        tier._objects[chain[which].pack] = flipped(raw, chain[which].offset + at)
        with pytest.raises(Damaged) as caught:
            load(Repository.open(tier), trainer.repository.visible()[-1])
        assert caught.value.path == chain[which].pack
        tier._objects[chain[which].pack] = raw


@pytest.mark.long
@pytest.mark.parametrize("slow", ["reads", "sums"])
def test_differences_are_read_while_others_are_added_up(
    monkeypatch: pytest.MonkeyPatch, slow: str
) -> None:
    """Two threads, of which either may be the slower one: what is read does not overwrite what
    waits.
    """
    tier = MemoryTier()
    trainer = start(tier, world_size=1)
    for step in range(1, 9):
        save(trainer, step, Encoding(max_depth=8))
    (manifest,) = trainer.repository.manifests(trainer.repository.visible()[-1])
    (w,) = [s for s in manifest.pieces if s.piece.pointer == "/w"]
    monkeypatch.setattr(loading, "AHEAD_BYTES", 0)
    monkeypatch.setattr(
        Chunks, "_each_verified", lambda *_: pytest.fail("something was not as it had been read")
    )
    where, name = (MemoryTier, "read") if slow == "reads" else (Unpacked, "apply")
    plain = getattr(where, name)
    monkeypatch.setattr(where, name, lambda *args: (time.sleep(0.01), plain(*args))[1])
    ((_, data),) = loading.read_pieces(tier, manifest, [w])
    assert data == expected_pieces(8)["/w"]
