"""Half-precision copies take no bytes, come back to the bit, and whatever is no exact copy is
stored like any other piece.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
from msgspec import UNSET
from msgspec.structs import replace

from tests.rigs.memory_tier import MemoryTier
from tests.rigs.store_run import WRITER, StillClock, Trainer, load, manifest_of, rank_state, start
from unbroken.core.codec.finite import poison
from unbroken.core.codec.halves import RULE_FOR, halve
from unbroken.core.errors import Damaged, Unsound
from unbroken.core.journal.records import Derivation, Extent, Manifest, Piece, StoredPiece
from unbroken.store import paths
from unbroken.store.commits.audit import verify
from unbroken.store.copies.copying import CheckpointCopier
from unbroken.store.logs.log import Log
from unbroken.store.packs.deltas import Encoding
from unbroken.store.packs.derived import LEAST_BYTES, Copies
from unbroken.store.packs.loading import read_pieces
from unbroken.store.packs.manifests import check_manifest
from unbroken.store.packs.parts import LatePart, Part
from unbroken.store.repository import Repository

Parts = Sequence[Part | LatePart]
LARGE, SMALL = 200_000, 300


def floats(seed: int, count: int = LARGE) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal(count).astype("<f4")


def half_of(master: np.ndarray, dtype: str = "bfloat16") -> np.ndarray:
    out = np.empty(master.shape, "<u2")
    halve(RULE_FOR[dtype], memoryview(master).cast("B"), memoryview(out).cast("B"))
    return out


def part(pointer: str, data: np.ndarray, dtype: str = "float32", **more: Any) -> Part:
    return Part(
        Piece(pointer=pointer, dtype=dtype, shape=data.shape, **more),
        memoryview(np.ascontiguousarray(data)).cast("B"),
    )


def mixed(step: int = 0, dtype: str = "bfloat16") -> list[Part]:
    """Three layers in half precision, and in the optimizer's state their masters beside moments of
    the same shapes.
    """
    found = []
    for k, count in enumerate((LARGE, LARGE, SMALL)):
        master = floats(k, count) + np.float32(1e-3 * step) * floats(100 + k, count)
        found += [
            part(f"/model/{k}", half_of(master, dtype), dtype),
            part(f"/opt/{k}/master", master),
        ]
        found.append(part(f"/opt/{k}/exp_avg", floats(10 + k + step, count)))
    return found


def write(
    trainer: Trainer, step: int, parts: Parts, per_rank: dict[int, Parts] | None = None, **more: Any
) -> Manifest:
    g = trainer.generation
    ranks = {rank: rank_state(step, rank) for rank in range(2)} if per_rank is None else per_rank
    manifest, _ = trainer.repository.write(
        step=step,
        generation=g.number,
        nonce=g.nonce,
        node=0,
        world_size=g.world_size,
        logical=parts,
        per_rank=ranks,
        **more,
    )
    return manifest


def sources(manifest: Manifest) -> dict[str, str]:
    return {
        s.piece.pointer: s.derived_from.master
        for s in manifest.pieces
        if s.derived_from is not UNSET
    }


def bytes_of(
    tier: MemoryTier, manifest: Manifest, wanted: Sequence[StoredPiece] | None = None
) -> dict[str, bytes]:
    return {
        s.piece.pointer: bytes(data)
        for s, data in read_pieces(tier, manifest, manifest.pieces if wanted is None else wanted)
    }


def stored_bytes(tier: MemoryTier) -> int:
    return sum(tier.size(path) for path in tier.list(paths.PACKS))


def expected(parts: Parts) -> dict[str, bytes]:
    return {one.piece.pointer: bytes(one.data) for one in parts}


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_I13_a_copy_takes_no_bytes_and_comes_back_to_the_bit(dtype: str) -> None:
    tier, without = MemoryTier(), MemoryTier()
    parts = mixed(dtype=dtype)
    manifest = write(start(tier), 1, parts)
    assert sources(manifest) == {f"/model/{k}": f"/opt/{k}/master" for k in range(3)}
    assert bytes_of(tier, manifest).items() >= expected(parts).items()
    write(start(without), 1, [p for p in parts if p.piece.dtype == "float32"])
    assert stored_bytes(tier) == stored_bytes(without), "the copies lie in no pack"


def test_I3_one_other_bit_and_it_is_stored() -> None:
    tier = MemoryTier()
    parts = mixed()
    for k, at in ((0, LARGE - 1), (2, 7)):
        raw = np.frombuffer(parts[3 * k].data, "<u2").copy()
        raw[at] ^= 1
        parts[3 * k] = part(f"/model/{k}", raw, "bfloat16")
    manifest = write(start(tier), 1, parts)
    assert sources(manifest) == {"/model/1": "/opt/1/master"}
    assert bytes_of(tier, manifest).items() >= expected(parts).items()


def test_copies_are_found_by_their_numbers_whatever_their_names_and_order() -> None:
    masters = [floats(k, 1000) for k in range(20)]
    names = np.random.default_rng(5).permutation(20)
    parts = [part(f"/a/{names[k]:02}", half_of(m), "bfloat16") for k, m in enumerate(masters)]
    parts += [part(f"/b/{k:02}", m) for k, m in enumerate(masters)] + [
        part(f"/c/{k:02}", floats(50 + k, 1000)) for k in range(20)
    ]
    assert sources(write(start(MemoryTier()), 1, parts)) == {
        f"/a/{names[k]:02}": f"/b/{k:02}" for k in range(20)
    }


def test_of_equal_masters_the_one_with_the_copys_name_is_taken() -> None:
    ones = np.ones(500, "<f4")
    parts = [part(f"/model/{k}", half_of(ones), "bfloat16") for k in "abcdefgh"] + [
        part(f"/opt/{k}/master", ones) for k in "abcdefgh"
    ]
    assert sources(write(start(MemoryTier()), 1, parts)) == {
        f"/model/{k}": f"/opt/{k}/master" for k in "abcdefgh"
    }


def test_a_master_that_only_differs_where_no_sample_is_taken_is_passed_over() -> None:
    master = floats(1, 1000)
    other = master.copy()
    other[1] += 1
    parts = [part("/a", half_of(master), "bfloat16"), part("/b", other), part("/c", master)]
    assert sources(write(start(MemoryTier()), 1, parts)) == {"/a": "/c"}


def test_where_nothing_can_be_a_copy_nothing_is_looked_at() -> None:
    pieces = [
        part("/model/a", half_of(floats(1)), "bfloat16"),
        part("/opt/a", floats(1)[:-1]),
        part("/x", floats(2, 99)),
    ]
    pieces += [
        part("/small", half_of(floats(3, LEAST_BYTES // 2 - 1)), "bfloat16"),
        part("/small32", floats(3, LEAST_BYTES // 2 - 1)),
    ]
    copies = Copies([(None, one) for one in pieces])
    assert [one.piece.pointer for _, one in copies.early] == [one.piece.pointer for one in pieces]
    assert not copies.late
    for rank, one in copies.early:
        copies.look(rank, one, b"not even numbers")


def test_only_a_rank_s_own_masters_count() -> None:
    master = floats(1)
    parts = {
        0: [
            part("/own", half_of(master), "bfloat16", scope="rank"),
            part("/master", master, scope="rank"),
        ],
        1: [part("/own", half_of(master), "bfloat16", scope="rank")],
    }
    tier = MemoryTier()
    manifest = write(start(tier), 1, [part("/w", master)], parts)
    assert {(s.rank, s.piece.pointer) for s in manifest.pieces if s.derived_from is not UNSET} == {
        (0, "/own")
    }
    found = {
        (s.rank, s.piece.pointer): bytes(data)
        for s, data in read_pieces(tier, manifest, manifest.pieces)
    }
    assert found[0, "/own"] == found[1, "/own"] == half_of(master).tobytes()


def test_a_share_in_fine_chunks_is_stored_as_it_is() -> None:
    manifest = write(start(MemoryTier()), 1, mixed(), {0: ()}, partial=True, fine=True)
    assert sources(manifest) == {}


def test_bytes_that_come_late_are_asked_for_no_more_than_twice() -> None:
    asked: list[str] = []

    def late(one: Part) -> LatePart:
        return LatePart(
            one.piece, one.size_bytes, lambda: asked.append(one.piece.pointer) or one.data
        )  # type: ignore[func-returns-value]

    tier = MemoryTier()
    manifest = write(start(tier), 1, [late(one) for one in mixed()])
    assert sources(manifest).keys() == {"/model/0", "/model/1", "/model/2"}
    assert sorted(asked) == sorted(
        [one.piece.pointer for one in mixed()] + [f"/opt/{k}/master" for k in range(3)]
    )


def test_a_finite_master_too_large_for_its_copy_is_found_in_the_copy() -> None:
    master = floats(1)
    master[3] = 70_000
    parts = [
        part("/model/a", half_of(master, "float16"), "float16", kind="parameter"),
        part("/opt/a", master),
    ]
    with pytest.raises(Unsound, match="/model/a"):
        write(start(MemoryTier()), 1, parts, look=poison)


def test_a_copy_alone_is_made_of_its_master_and_only_that_is_read() -> None:
    tier = MemoryTier()
    manifest = write(start(tier), 1, mixed())
    wanted = [at(manifest, "/model/1")]
    read: list[int] = []

    class Counting(MemoryTier):
        def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
            read.append(length or 0)
            return super().read(path, offset, length)

    assert bytes_of(Counting(tier.snapshot()), manifest, wanted) == {
        "/model/1": half_of(floats(1)).tobytes()
    }
    assert sum(read) == 4 * LARGE


def test_what_a_reader_does_to_a_master_does_not_reach_the_copy() -> None:
    tier = MemoryTier()
    manifest = write(start(tier), 1, mixed())
    for stored, data in read_pieces(tier, manifest, manifest.pieces):
        if stored.piece.pointer.endswith("master") and not isinstance(data, bytes):
            memoryview(data)[:] = bytes(len(data))
        elif stored.piece.pointer == "/model/0":
            assert bytes(data) == half_of(floats(0)).tobytes()


@pytest.mark.long
def test_masters_stored_as_differences_over_generations() -> None:
    tier = MemoryTier()
    trainer = start(tier, encoding=Encoding(max_depth=3))
    for step in range(1, 8):
        trainer.save(step, logical=mixed(step))
        if step == 4:
            trainer = start(tier, encoding=Encoding(max_depth=3))
    for commit in trainer.repository.visible():
        assert load(trainer.repository, commit) == expected(mixed(commit.step))
        manifest = manifest_of(trainer.repository, commit)
        assert len(sources(manifest)) == 3
    assert any(chunk.base is not UNSET for chunk in manifest.chunks)
    assert verify(tier, "main").bad == []
    trainer.collect(1)
    assert load(trainer.repository, trainer.repository.visible()[-1]) == expected(mixed(7))


def test_a_copy_that_is_none_any_more_and_one_again() -> None:
    tier = MemoryTier()
    trainer = start(tier, encoding=Encoding())
    other = [*mixed(2)[1:], part("/model/0", half_of(floats(77)), "bfloat16")]
    for step, parts in ((1, mixed(1)), (2, other), (3, mixed(3))):
        commit = trainer.save(step, logical=parts)
        assert load(trainer.repository, commit) == expected(parts)
        assert ("/model/0" in sources(manifest_of(trainer.repository, commit))) == (step != 2)


def test_only_a_manifest_with_copies_has_the_field_for_them() -> None:
    tier = MemoryTier()
    trainer = start(tier)
    plain = trainer.save(1, logical=[one for one in mixed() if one.piece.dtype == "float32"])
    commit = trainer.save(2, logical=mixed())
    assert b"derived_from" not in tier.read(plain.manifests[0].path)
    assert b"derived_from" in tier.read(commit.manifests[0].path)
    assert load(trainer.repository, plain)


def changed(manifest: Manifest, pointer: str, **fields: Any) -> Manifest:
    return replace(
        manifest,
        pieces=tuple(
            replace(s, **fields) if s.piece.pointer == pointer else s for s in manifest.pieces
        ),
    )


def at(manifest: Manifest, pointer: str) -> StoredPiece:
    return next(s for s in manifest.pieces if s.piece.pointer == pointer)


def halved(extents: Sequence[Extent]) -> tuple[Extent, ...]:
    return tuple(Extent(e.chunk, e.offset, e.length // 2) for e in extents)


LIES = {
    "which is not there": lambda m: changed(
        m, "/model/0", derived_from=Derivation("/opt/9/master", "float32 to bfloat16")
    ),
    "which is derived itself": lambda m: changed(
        m, "/model/0", derived_from=Derivation("/model/1", "float32 to bfloat16")
    ),
    "from itself": lambda m: changed(
        m, "/model/0", derived_from=Derivation("/model/0", "float32 to bfloat16")
    ),
    "has bytes of its own": lambda m: changed(
        m, "/model/0", extents=halved(at(m, "/opt/0/master").extents)
    ),
    r"\[200000\] from \[300\]": lambda m: changed(
        m, "/model/0", derived_from=Derivation("/opt/2/master", "float32 to bfloat16")
    ),
    "bfloat16 from float32 by the rule 'float32 to float16'": lambda m: changed(
        m, "/model/0", derived_from=Derivation("/opt/0/master", "float32 to float16")
    ),
    "by the rule 'double', which is unknown": lambda m: changed(
        m, "/model/0", derived_from=Derivation("/opt/0/master", "double")
    ),
    "not its dtype and shape": lambda m: changed(m, "/model/0", size_bytes=400_002),
    "which is not there ": lambda m: changed(
        m, "/model/0", rank=0, piece=replace(at(m, "/model/0").piece, scope="rank")
    ),
}


@pytest.mark.parametrize("lie", LIES)
def test_I3_a_lying_record_is_damage_that_says_what_is_wrong(lie: str) -> None:
    manifest = write(start(MemoryTier()), 1, mixed())
    check_manifest(manifest, "m")
    with pytest.raises(
        Damaged, match="which is derived itself" if lie == "from itself" else lie.strip()
    ):
        check_manifest(LIES[lie](manifest), "m")


def test_I3_a_copy_of_another_master_is_never_given() -> None:
    tier = MemoryTier()
    manifest = changed(
        write(start(tier), 1, mixed()),
        "/model/0",
        derived_from=Derivation("/opt/1/master", "float32 to bfloat16"),
    )
    check_manifest(manifest, "m")
    with pytest.raises(
        Damaged, match="piece /model/0, derived from /opt/1/master, does not match its digest"
    ):
        bytes_of(tier, manifest)


def test_I3_damage_in_a_master_is_damage_of_its_copy() -> None:
    tier = MemoryTier()
    trainer = start(tier)
    commit = trainer.save(1, logical=mixed())
    manifest = manifest_of(trainer.repository, commit)
    master = at(manifest, "/opt/0/master")
    chunk = manifest.chunks[master.extents[0].chunk]
    raw = bytearray(tier.read(chunk.pack))
    raw[chunk.offset + 9] ^= 1
    tier.delete(chunk.pack)
    tier.create(chunk.pack, [raw])
    with pytest.raises(Damaged) as caught:
        bytes_of(tier, manifest, [at(manifest, "/model/0")])
    assert caught.value.path == chunk.pack
    assert [path for path, _ in verify(tier, "main").bad] == [chunk.pack]


def test_I3_verify_finds_a_copy_whose_digest_is_not_that_of_its_master(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    tier = MemoryTier()
    monkeypatch.setattr("unbroken.store.packs.derived.is_copy", lambda rule, master, copy: True)
    monkeypatch.setattr("unbroken.store.packs.derived.sample", lambda data: b"")
    monkeypatch.setattr("unbroken.store.packs.derived.sample_of", lambda rule, data: b"")
    start(tier).save(1, logical=[part("/a", half_of(floats(1)), "bfloat16"), part("/b", floats(2))])
    assert [
        "piece /a, derived from /b, does not match its digest" in reason
        for _, reason in verify(tier, "main").bad
    ] == [True]


def test_a_copy_of_the_run_holds_the_same() -> None:
    tier, second = MemoryTier(), MemoryTier()
    trainer = start(tier)
    commit = trainer.save(1, logical=mixed())
    copier = CheckpointCopier(
        source=Log.open(tier), destination=Log.open(second), writer=WRITER, clock=StillClock()
    )
    copier.copy_run_facts()
    copier.copy_checkpoint(commit)
    repository = Repository.open(second)
    assert load(repository, repository.visible()[-1]) == expected(mixed())
    assert verify(second, "main").ok
