"""Packs: laid out as documented, every byte covered, nothing believed that a footer or a reference
says.
"""

from __future__ import annotations

import os
import struct
import threading
import time
from collections.abc import Iterator

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.rigs.memory import at_most
from tests.rigs.memory_tier import MemoryTier
from unbroken.core.codec.digest import digest, text_digest
from unbroken.core.errors import Damaged, NewerFormat, UnbrokenError
from unbroken.core.journal.records import ChunkRef
from unbroken.store.packs import packs
from unbroken.store.packs.packs import (
    Chunk,
    Origin,
    PackParts,
    audit_pack,
    packed,
    read_chunk,
    write_packs,
)
from unbroken.store.paths import new_name, pack
from unbroken.store.sealed import squeeze

NONCE = "0f" * 16
PATH = pack(new_name(NONCE, "1" * 16))


def chunks(*datas: bytes) -> Iterator[Chunk]:
    return iter([Chunk(number, digest(data), data) for number, data in enumerate(datas)])


def one_pack(*datas: bytes) -> tuple[MemoryTier, dict[int, ChunkRef]]:
    tier = MemoryTier()
    return tier, write_packs(tier, chunks(*datas), Origin(3, NONCE), lambda: PATH)


def with_bytes(raw: bytes) -> MemoryTier:
    return MemoryTier(((PATH, raw),))


def sealed_pack(
    footer: bytes, chunk_area: bytes = b"", length: int | None = None, number: int = 1
) -> MemoryTier:
    """A pack whose digests fit whatever the footer claims."""
    header = struct.pack(
        "<16sIIQ16s16x", b"unbroken/pack\0\0\0", number, number, 3, bytes.fromhex(NONCE)
    )
    offset = len(header) + len(chunk_area)
    trailer = struct.pack(
        "<QQ32s8x8s",
        offset,
        length or len(footer),
        bytes.fromhex(text_digest(header, footer)),
        b"unbr/end",
    )
    return with_bytes(header + chunk_area + footer + trailer)


def test_chunks_come_back_and_lie_at_multiples_of_4096() -> None:
    datas = [b"a", b"b" * 4096, b"c" * 5000]
    tier, refs = one_pack(*datas)
    assert [refs[i].offset for i in range(3)] == [4096, 8192, 12288]
    assert [read_chunk(tier, refs[i]).data for i in range(3)] == datas
    assert list(audit_pack(tier, PATH)) == [packed(refs[i]) for i in range(3)]
    assert tier.read(PATH, 0, 13) == b"unbroken/pack"


def test_a_pack_is_closed_at_its_size_and_no_chunk_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packs, "PACK_BYTES", 20_000)
    tier, names = MemoryTier(), iter(pack(f"{i:032x}") for i in range(100))
    datas = [bytes([i]) * 6000 for i in range(10)] + [b"large" * 10_000]
    refs = write_packs(tier, chunks(*datas), Origin(0, NONCE), lambda: next(names))
    assert [read_chunk(tier, refs[i]).data for i in range(11)] == datas
    assert len(tier.list("packs")) == 6
    assert all(tier.size(path) < 30_000 for path in tier.list("packs")[:-1])


def test_no_chunks_make_no_pack() -> None:
    tier, refs = one_pack()
    assert (refs, tier.snapshot()) == ({}, ())


@pytest.mark.long
@pytest.mark.parametrize("mask", [0x01, 0x80])
def test_I3_every_changed_byte_of_a_pack_is_found(mask: int) -> None:
    tier, _ = one_pack(os.urandom(300), b"x" * 5000)
    raw = tier.read(PATH)
    for at in range(len(raw)):
        with pytest.raises((Damaged, NewerFormat)) as found:
            audit_pack(with_bytes(raw[:at] + bytes([raw[at] ^ mask]) + raw[at + 1 :]), PATH)
        assert PATH in str(found.value)


def test_I3_every_truncation_and_addition_is_found() -> None:
    tier, _ = one_pack(b"abc")
    raw = tier.read(PATH)
    for cut in range(len(raw)):
        with pytest.raises(Damaged):
            audit_pack(with_bytes(raw[:cut]), PATH)
    with pytest.raises(Damaged):
        audit_pack(with_bytes(raw + b"\0"), PATH)


def test_I3_a_changed_chunk_is_never_returned() -> None:
    tier, refs = one_pack(b"abc" * 1000)
    raw = bytearray(tier.read(PATH))
    raw[5000] ^= 1
    with pytest.raises(Damaged, match=f"{PATH}: chunk at 4096 does not match"):
        read_chunk(with_bytes(bytes(raw)), refs[0])


def test_a_missing_and_a_short_pack_are_named() -> None:
    tier, refs = one_pack(b"abc" * 1000)
    with pytest.raises(Damaged, match=f"{PATH}: missing"):
        read_chunk(MemoryTier(), refs[0])
    with pytest.raises(Damaged, match="cut short: 904 of 3000"):
        read_chunk(with_bytes(tier.read(PATH, 0, 5000)), refs[0])


@pytest.mark.parametrize(
    ("stored", "raw", "codec", "reason"),
    [
        (1 << 40, 1 << 40, 0, "claims"),
        (3, 1 << 40, 0, "claims"),
        (0, 0, 0, "claims"),
        (3, 3, 7, "unknown codec 7"),
    ],
)
def test_references_that_lie_about_sizes_allocate_nothing(
    stored: int, raw: int, codec: int, reason: str
) -> None:
    tier, _ = one_pack(b"abc")
    ref = ChunkRef(
        id=digest(b"abc"), pack=PATH, offset=4096, stored_bytes=stored, raw_bytes=raw, codec=codec
    )
    with at_most(1 << 20), pytest.raises(Damaged, match=reason):
        read_chunk(tier, ref)


@pytest.mark.parametrize(
    "footer",
    [
        b"[]x",
        b'[["zz",4096,3,3,0]]',
        b'[["%s",-1,3,3,0]]' % (b"0" * 64),
        b'[["%s",4096,1099511627776,1099511627776,0]]' % (b"0" * 64),
        b'[["%s",1099511627776,3,3,0]]' % (b"0" * 64),
        b'[["%s",64,3,3,0]]' % (b"0" * 64),
        b'{"a":1}',
        b"[" * 10_000,
    ],
)
def test_footers_that_lie_are_refused_in_little_memory(footer: bytes) -> None:
    with at_most(1 << 20), pytest.raises(Damaged, match=PATH):
        audit_pack(sealed_pack(footer), PATH)


def test_bytes_that_belong_to_no_chunk_are_refused() -> None:
    with pytest.raises(Damaged, match="belong to no chunk"):
        audit_pack(sealed_pack(b"[]", chunk_area=b"hidden"), PATH)
    assert audit_pack(sealed_pack(b"[]"), PATH) == {}


@pytest.mark.parametrize("length", [1 << 40, (1 << 64) - 1, 3])
def test_trailers_that_lie_are_refused_in_little_memory(length: int) -> None:
    with at_most(1 << 20), pytest.raises(Damaged, match="trailer"):
        audit_pack(sealed_pack(b"[]", length=length), PATH)


def test_a_pack_under_another_generations_name_is_refused() -> None:
    tier, _ = one_pack(b"abc")
    other = pack("1" * 32)
    with pytest.raises(Damaged, match="another generation"):
        audit_pack(MemoryTier(((other, tier.read(PATH)),)), other)


@pytest.mark.long
@settings(max_examples=200, deadline=None)
@given(st.binary(max_size=200), st.integers(0, 4300), st.integers(0, 300), st.booleans())
def test_fuzz_packs_raise_our_errors_only(data: bytes, at: int, drop: int, as_footer: bool) -> None:
    raw = one_pack(b"abc")[0].read(PATH)
    tier = sealed_pack(data) if as_footer else with_bytes(raw[:at] + data + raw[at + drop :])
    try:
        audit_pack(tier, PATH)
    except UnbrokenError:
        return
    assert tier.read(PATH) == raw or msgspec.json.decode(data) == []


class Slow(MemoryTier):
    """Takes a while for each read, and knows the most bytes that were asked for at once."""

    def __init__(self, tier: MemoryTier) -> None:
        super().__init__(tier.snapshot())
        self.most_bytes = self.num_reads = 0
        self._now = 0
        self._turn = threading.Lock()

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        with self._turn:
            self.num_reads += 1
            self._now += length or 0
            self.most_bytes = max(self.most_bytes, self._now)
        time.sleep(0.01)
        with self._turn:
            self._now -= length or 0
        return super().read(path, offset, length)


@pytest.mark.long
def test_a_whole_pack_is_read_in_few_reads_several_at_once_and_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(packs, "BLOCK_BYTES", 64 << 10)
    datas = [bytes([number]) * 5000 for number in range(100)] + [b"large" * 40_000]
    tier, _ = one_pack(*datas)
    slow = Slow(tier)
    assert b"".join(map(bytes, PackParts(slow, PATH, 4))) == tier.read(PATH)
    assert slow.num_reads < 25, "small chunks are read together"
    assert 2 * (64 << 10) < slow.most_bytes <= 3 * (64 << 10) + (204 << 10)
    slow = Slow(tier)
    assert list(audit_pack(slow, PATH)) == list(audit_pack(tier, PATH))
    assert slow.most_bytes <= 204 << 10, "one after another"


@pytest.mark.parametrize("at", [4100, 300_000, 500_000])
def test_I3_of_blocks_read_at_once_nothing_is_given_after_the_first_bad_byte(
    at: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(packs, "BLOCK_BYTES", 64 << 10)
    raw = one_pack(*(bytes([number]) * 8192 for number in range(80)))[0].read(PATH)
    given = b""
    with pytest.raises(Damaged, match="does not match its digest"):
        for part in PackParts(with_bytes(raw[:at] + bytes([raw[at] ^ 1]) + raw[at + 1 :]), PATH, 4):
            given += bytes(part)
    assert given == raw[: len(given)]
    assert len(given) <= at


def test_the_footer_is_compressed_and_every_changed_byte_is_found() -> None:
    tier, refs = one_pack(*(bytes([number]) * 100 for number in range(60)))
    raw, end = tier.read(PATH), refs[59].offset + refs[59].stored_bytes
    assert len(raw) - end < 0.7 * len(msgspec.json.encode([*map(packed, refs.values())]))
    assert list(audit_pack(tier, PATH)) == [packed(refs[i]) for i in range(60)]
    assert b"".join(map(bytes, PackParts(tier, PATH))) == raw
    for at in (*range(64), *range(end, len(raw))):
        with pytest.raises(UnbrokenError):
            audit_pack(with_bytes(raw[:at] + bytes([raw[at] ^ 1]) + raw[at + 1 :]), PATH)


def test_a_footer_of_equal_chunks_stays_within_the_readers_bound_on_compression() -> None:
    tier, refs = one_pack(*[bytes(4096)] * 5000)
    assert list(audit_pack(tier, PATH)) == [*map(packed, refs.values())]


def test_I3_a_footer_of_format_5_that_is_no_frame_is_damage() -> None:
    footer = msgspec.json.encode([])
    for lying in (footer, squeeze(footer)[:-1], squeeze(bytes(80 << 20))):
        with at_most(8 << 20), pytest.raises(Damaged, match="footer cannot be read"):
            audit_pack(sealed_pack(lying, number=5), PATH)
    assert audit_pack(sealed_pack(squeeze(footer), number=5), PATH) == {}
