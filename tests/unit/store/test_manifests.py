"""Manifests: what contradicts itself or points elsewhere is refused by name; only a consistent cut
is used (I5).
"""

from __future__ import annotations

import os
import random
from typing import Any

import msgspec
import pytest

from tests.rigs.memory import at_most
from tests.rigs.memory_tier import MemoryTier
from tests.rigs.store_run import load, manifest_of, part, start
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import Extent, Manifest, Piece
from unbroken.core.limits import CHUNK_BYTES
from unbroken.store import sealed
from unbroken.store.packs.loading import read_pieces
from unbroken.store.packs.manifests import check_cut, check_manifest
from unbroken.store.packs.parts import Part
from unbroken.store.repository import Repository


def a_manifest() -> tuple[MemoryTier, Manifest]:
    tier = MemoryTier()
    trainer = start(tier)
    commit = trainer.save(
        10,
        logical=[
            part("/big", os.urandom(CHUNK_BYTES + 5)),
            part("/small", b"s"),
            part("/void", b""),
        ],
    )
    return tier, manifest_of(trainer.repository, commit)


TIER, GOOD = a_manifest()


def replaced(manifest: Manifest, **changes: Any) -> Manifest:
    return msgspec.structs.replace(manifest, **changes)


def with_chunk(**changes: Any) -> Manifest:
    return replaced(
        GOOD, chunks=(msgspec.structs.replace(GOOD.chunks[0], **changes), *GOOD.chunks[1:])
    )


def with_piece(**changes: Any) -> Manifest:
    number = next(i for i, s in enumerate(GOOD.pieces) if s.piece.pointer == "/big")
    pieces = list(GOOD.pieces)
    pieces[number] = msgspec.structs.replace(pieces[number], **changes)
    return replaced(GOOD, pieces=tuple(pieces))


def test_a_good_manifest_passes() -> None:
    check_manifest(GOOD, "m")


@pytest.mark.parametrize(
    ("manifest", "reason"),
    [
        (with_chunk(pack="../../x"), "chunk 0 names '../../x'"),
        (with_chunk(pack="packs/../../../etc/passwd"), "not the name of a pack"),
        (with_chunk(pack="run.json"), "not the name of a pack"),
        (with_chunk(offset=17), "offset 17"),
        (with_chunk(offset=0), "offset 0"),
        (with_chunk(raw_bytes=1 << 40), "claims"),
        (with_chunk(stored_bytes=1 << 40), "claims"),
        (with_chunk(raw_bytes=0), "claims"),
        (with_piece(size_bytes=1 << 40), "claims 1099511627776 bytes"),
        (with_piece(extents=(Extent(99, 0, 5),)), "outside its chunks"),
        (with_piece(extents=(Extent(0, CHUNK_BYTES - 1, 2),)), "outside its chunks"),
        (with_piece(extents=(Extent(0, 1 << 40, 1),)), "outside its chunks"),
        (with_piece(digest="0" * 64), "roots do not follow"),
        (with_piece(rank=0), "wrong scope"),
        (replaced(GOOD, pieces=(*GOOD.pieces, GOOD.pieces[0])), "there twice"),
        (replaced(GOOD, state_root="0" * 64), "roots do not follow"),
        (replaced(GOOD, rank_roots=("0" * 64, *GOOD.rank_roots[1:])), "roots do not follow"),
        (replaced(GOOD, rank_roots=()), "rank roots"),
        (replaced(GOOD, ranks=(0, 0)), "do not fit"),
        (replaced(GOOD, ranks=(1, 0)), "do not fit"),
        (replaced(GOOD, ranks=(0, 2)), "do not fit"),
        (replaced(GOOD, world_size=1), "do not fit"),
    ],
)
def test_I3_contradictions_and_escapes_are_refused_by_name(manifest: Manifest, reason: str) -> None:
    with at_most(1 << 20), pytest.raises(Damaged, match=reason) as refused:
        check_manifest(manifest, "manifests/m.json")
    assert refused.value.path == "manifests/m.json"


def test_I5_a_set_of_manifests_that_is_no_consistent_cut_is_refused() -> None:
    half = replaced(GOOD, ranks=(0,), rank_roots=GOOD.rank_roots[:1])
    other = replaced(GOOD, node=1, ranks=(1,), rank_roots=GOOD.rank_roots[1:])
    check_cut([GOOD])
    check_cut([other, half])
    for change in (
        {"step": 11},
        {"generation": 1},
        {"nonce": "x"},
        {"world_size": 3},
        {"state_root": "0" * 64},
        {"ranks": (0,)},
    ):
        with pytest.raises(Damaged, match="step 1"):
            check_cut([half, replaced(other, **change)])
    for partial in ([half], [other], [half, half], [GOOD, half]):
        with pytest.raises(Damaged, match=r"each of 0\.\.1 must be there once"):
            check_cut(partial)
    with pytest.raises(Damaged, match="at least one"):
        check_cut([])


@pytest.mark.long
def test_each_chunk_is_read_once_though_many_pieces_share_it() -> None:
    reads: list[tuple[str, int]] = []

    class Noting(MemoryTier):
        def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
            reads.append((path, offset))
            return super().read(path, offset, length)

    tier = MemoryTier()
    trainer = start(tier)
    zeros = bytes(3 * CHUNK_BYTES)
    parts = (
        [part(f"/{i:03d}", bytes([i])) for i in range(100)]
        + [part(f"/zero/{i}", zeros) for i in range(3)]
        + [part("/w", os.urandom(10_000_000))]
    )
    manifest = manifest_of(trainer.repository, trainer.save(10, logical=parts))
    got = dict(
        (s.piece.pointer, data)
        for s, data in read_pieces(Noting(tier.snapshot()), manifest, manifest.pieces)
        if s.rank is None
    )
    assert got == {p.piece.pointer: bytes(p.data) for p in parts}
    assert len(reads) == len(set(reads)) == len(manifest.chunks)


def test_I3_a_piece_that_does_not_match_its_digest_is_refused() -> None:
    wrong = with_piece(digest="0" * 64)
    stored = next(s for s in wrong.pieces if s.piece.pointer == "/big")
    with pytest.raises(Damaged, match="piece /big does not match its digest") as refused:
        list(read_pieces(TIER, wrong, [stored]))
    assert refused.value.path == GOOD.chunks[0].pack


@pytest.mark.parametrize("partial", [False, True])
def test_tables_of_tensors_cut_over_4096_ranks_take_less_than_a_thousandth(
    partial: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of 10^12 parameters in 14 bytes each a tensor has 565 KB on a rank, and 6,048 of them; a
    sample stands for them.
    """
    monkeypatch.setattr(sealed, "SQUEEZED_ABOVE", 0)
    tier, size = MemoryTier(), 565_140
    repository = start(tier, world_size=4096).repository
    parts = []
    for number in range(40):
        pointer, data = (
            f"/state/optim.exp_avg.layers.{number}.mlp.down.weight",
            memoryview(random.Random(number).randbytes(size)),
        )
        piece = Piece(
            pointer=f"{pointer}/{8 * size}",
            dtype="uint8",
            shape=(size,),
            global_shape=(4096 * size,),
            offsets=(8 * size,),
        )
        parts.append(
            Part(
                piece
                if partial
                else Piece(pointer=pointer, dtype="uint8", shape=(size,), scope="rank"),
                data,
            )
        )
    generation = repository.log.state.generations[-1]
    manifest, ref = repository.write(
        step=10**6,
        generation=0,
        nonce=generation.nonce,
        node=511,
        world_size=4096,
        logical=parts if partial else [],
        per_rank={8: [] if partial else parts},
        partial=partial,
        fine=partial,
    )
    gaps = sum(-chunk.stored_bytes % 4096 for chunk in manifest.chunks)
    tables = sum(tier.size(path) for path in tier.list("packs")) - 40 * size - gaps + ref.size_bytes
    assert tables < 0.001 * 40 * size


@pytest.mark.long
def test_only_large_manifests_are_squeezed_and_they_read_the_same() -> None:
    tier = MemoryTier()
    trainer = start(tier)
    small, large = (
        trainer.save(1),
        trainer.save(2, logical=[part(f"/{number}", b"%d" % number) for number in range(5000)]),
    )
    files = [msgspec.json.decode(tier.read(one.manifests[0].path)) for one in (small, large)]
    assert [type(one["body"]) for one in files] == [dict, str]
    assert large.manifests[0].size_bytes < 800_000
    again = Repository.open(tier)
    assert load(again, again.visible()[-1]) == {
        f"/{number}": b"%d" % number for number in range(5000)
    }
    assert again.verify().ok
