"""Sealed files: every changed byte is found, every hostile input gets one of our errors and no
memory.
"""

from __future__ import annotations

import base64

import msgspec
import pytest
import zstandard
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import Struct

from tests.rigs.memory import at_most
from tests.rigs.memory_tier import MemoryTier
from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import Damaged, NewerFormat, UnbrokenError
from unbroken.core.journal.records import LogEntry, Manifest, RunFacts
from unbroken.core.limits import MAX_JSON_BYTES
from unbroken.store.sealed import MAX_RATIO, read_sealed, seal, squeeze, unseal

FACTS = RunFacts(
    run_id="r1", created="2026-01-01T00:00:00.000Z", options={"units": 4, "name": 'quo"te\\'}
)
RAW = seal("run", FACTS)


def sealed_by(number: int, min_reader: int, body: bytes, magic: str = "unbroken/run") -> bytes:
    checksum = text_digest(magic, str(number), str(min_reader), body)
    head = f'{{"magic":"{magic}","format":{number},"min_reader":{min_reader},"checksum":"{checksum}","body":'  # noqa: E501
    return head.encode() + body + b"}"


def test_what_was_sealed_comes_back() -> None:
    assert unseal("run", RAW, RunFacts, "run.json") == FACTS


@pytest.mark.parametrize("mask", [0x01, 0x02, 0x20, 0x80, 0xFF])
def test_I3_every_changed_byte_is_found_and_the_file_named(mask: int) -> None:
    for i in range(len(RAW)):
        changed = RAW[:i] + bytes([RAW[i] ^ mask]) + RAW[i + 1 :]
        with pytest.raises(Damaged, match=r"^run\.json: "):
            unseal("run", changed, RunFacts, "run.json")


def test_every_truncation_and_every_addition_is_found() -> None:
    for i in range(len(RAW)):
        with pytest.raises(Damaged):
            unseal("run", RAW[:i], RunFacts, "run.json")
    for extra in (b" ", b"\n", b"\0", b"}", RAW):
        with pytest.raises(Damaged):
            unseal("run", RAW + extra, RunFacts, "run.json")


def test_a_file_of_another_kind_is_refused() -> None:
    with pytest.raises(Damaged, match="unbroken/log"):
        unseal("log", RAW, LogEntry, "x")


def test_unknown_fields_are_passed_over_in_envelope_and_body() -> None:
    body = b'{"run_id":"r1","created":"now","color":"blue"}'
    plain = sealed_by(1, 1, body)
    assert unseal("run", plain, RunFacts, "x").run_id == "r1"
    assert unseal("run", plain[:-1] + b',"signature":"abc"}', RunFacts, "x").run_id == "r1"


def test_a_newer_file_is_refused_with_both_versions_and_the_remedy() -> None:
    with pytest.raises(
        NewerFormat, match=r"run\.json: .*format 9, this reads <= 8.*upgrade unbroken"
    ):
        unseal("run", sealed_by(9, 9, b'{"new":"shape"}'), RunFacts, "run.json")
    with pytest.raises(NewerFormat):
        unseal(
            "run",
            RAW.replace(b'"format":8,"min_reader":8', b'"format":99,"min_reader":99'),
            RunFacts,
            "run.json",
        )


def test_a_newer_file_that_this_version_may_read_is_read() -> None:
    assert (
        unseal("run", sealed_by(9, 1, b'{"run_id":"r1","created":"now"}'), RunFacts, "x").run_id
        == "r1"
    )


@pytest.mark.parametrize(
    "body",
    [
        b'{"run_id":7,"created":"now"}',
        b'{"run_id":"r"}',
        b"[]",
        b"null",
        b'{"run_id":"r","created":"now","options":[]}',
        b'{"run_id":"r","created":"now","options":' + b'{"a":' * 10**6 + b"1" + b"}" * (10**6 + 1),
        b'{"run_id":"r","created":"now","options":{"a":' + b"9" * 6_000 + b'},"authority":5}',
    ],
    ids=lambda body: f"{len(body)} bytes",
)
def test_a_body_of_the_wrong_shape_is_damage_though_its_checksum_fits(body: bytes) -> None:
    with pytest.raises(Damaged):
        unseal("run", sealed_by(1, 1, body), RunFacts, "run.json")


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("step", -1),
        ("step", 1.5),
        ("step", "7"),
        ("world_size", None),
        ("chunks", [{"id": "zz"}]),
        ("state_root", "A" * 64),
        ("ranks", [-3]),
    ],
)
def test_manifest_fields_out_of_bounds_are_named(field: str, value: object) -> None:
    digest = "0" * 64
    manifest = Manifest(
        step=1,
        generation=0,
        nonce="n",
        node=0,
        world_size=1,
        ranks=(0,),
        state_root=digest,
        rank_roots=(digest,),
        chunks=(),
        pieces=(),
    )
    body = msgspec.json.decode(msgspec.json.encode(manifest))
    body[field] = value
    raw = sealed_by(1, 1, msgspec.json.encode(body), magic="unbroken/manifest")
    with pytest.raises(Damaged, match=rf"m\.json: .*{field}"):
        unseal("manifest", raw, Manifest, "m.json")


class _Huge(MemoryTier):
    """Says that it has more than it was given."""

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        assert length == MAX_JSON_BYTES + 1, "never more than the limit may be asked for"
        return super().read(path, offset, length)


def test_never_more_than_the_limit_is_read() -> None:
    tier = _Huge((("run.json", RAW),))
    assert read_sealed(tier, "run.json", "run", RunFacts)[0] == FACTS


class _Any(Struct):
    x: dict[str, int] = msgspec.field(default_factory=dict)


@pytest.mark.long
@settings(max_examples=300, deadline=None)
@given(
    st.one_of(
        st.binary(max_size=200),
        st.builds(
            lambda a, b, c: RAW[:a] + b + RAW[a + c :],
            st.integers(0, 200),
            st.binary(max_size=9),
            st.integers(0, 9),
        ),
    )
)
def test_fuzz_unseal_raises_our_errors_only(raw: bytes) -> None:
    with at_most(50 << 20):
        try:
            unseal("run", raw, RunFacts, "x")
        except UnbrokenError:
            return
    assert raw == RAW


@settings(max_examples=200, deadline=None)
@given(st.binary(max_size=300))
def test_fuzz_bodies_with_a_right_checksum_raise_our_errors_only(body: bytes) -> None:
    for type_ in (RunFacts, LogEntry, Manifest, _Any):
        try:
            unseal("run", sealed_by(1, 1, body), type_, "x")
        except UnbrokenError:
            continue


LARGE = RunFacts(run_id="r1", created="now", options={f"name {i}": i for i in range(2000)})


def squeezed_body(frame: bytes, number: int = 5) -> bytes:
    return sealed_by(number, number, b'"%s"' % base64.b64encode(frame))


def test_a_large_body_is_squeezed_and_comes_back() -> None:
    plain, small = seal("run", LARGE), seal("run", LARGE, 10_000)
    assert len(small) < len(plain) / 2
    assert unseal("run", small, RunFacts, "x") == unseal("run", plain, RunFacts, "x") == LARGE
    assert seal("run", FACTS, 10_000) == RAW
    for i in range(0, len(small), 7):
        with pytest.raises(Damaged):
            unseal("run", small[:i] + bytes([small[i] ^ 1]) + small[i + 1 :], RunFacts, "x")


def test_what_would_be_squeezed_too_well_stays_as_it_is() -> None:
    body = RunFacts(run_id="r", created="now", options={"a": "0" * 10_000_000})
    assert len(seal("run", body, 1000)) > 10_000_000


def test_I3_a_squeezed_body_that_lies_is_damage_before_memory_is_set_aside() -> None:
    good = squeeze(msgspec.json.encode(FACTS))
    assert unseal("run", squeezed_body(good), RunFacts, "x") == FACTS
    bomb = zstandard.ZstdCompressor(level=19).compress(bytes(64 << 20))
    assert len(bomb) * MAX_RATIO < 64 << 20
    no_size = zstandard.ZstdCompressor(write_content_size=False).compress(
        msgspec.json.encode(FACTS)
    )
    for frame in (
        b"",
        b"x",
        good[:-1],
        good + b"x",
        good + good,
        bomb,
        no_size,
        squeeze(b""),
        squeeze(b'"{}"'),
    ):
        with at_most(8 << 20), pytest.raises(Damaged):
            unseal("run", squeezed_body(frame), RunFacts, "x")
    with pytest.raises(Damaged):
        unseal("run", squeezed_body(good, 4), RunFacts, "x")
    for text in (
        b'"%s"' % base64.b64encode(good).replace(b"=", b""),
        b'"%s "' % base64.b64encode(good),
        b'"\\u004b"',
    ):
        with pytest.raises(Damaged):
            unseal("run", sealed_by(5, 5, text), RunFacts, "x")
