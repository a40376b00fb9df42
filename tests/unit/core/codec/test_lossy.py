"""Chunks of quantised tensors: what is read is what was promised when they were made, and hostile
ones are refused.
"""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.rigs.memory import at_most
from unbroken.core.codec.items import ITEM_BYTES
from unbroken.core.codec.lossy import Meter, decode, encode
from unbroken.core.codec.planes import IDENTITY, PLANES, QUANTISED, QUANTISED_DIFFERENCE
from unbroken.core.codec.quantised import DTYPES, Domain, Scheme

RNG = np.random.default_rng(7)
WEIGHTS = RNG.normal(0, 0.02, 3000).astype("<f4").tobytes()
BASE = (np.frombuffer(WEIGHTS, "<f4") + np.float32(1e-3)).tobytes()


@pytest.mark.long
@settings(max_examples=100, deadline=None)
@given(
    raw=st.binary(min_size=0, max_size=400),
    other=st.binary(min_size=400, max_size=400),
    repeat=st.integers(1, 30),
    dtype=st.sampled_from(sorted(DTYPES)),
    scheme=st.sampled_from(["fp8", "int8", "int7", "int4", "int3"]),
    domain=st.sampled_from(["plain", "difference", "root", "root_difference"]),
    has_base=st.booleans(),
)
def test_what_is_read_is_what_was_made(
    raw: bytes,
    other: bytes,
    repeat: int,
    dtype: str,
    scheme: Scheme,
    domain: Domain,
    has_base: bool,
) -> None:
    data = (raw * repeat)[: len(raw) * repeat // 8 * 8]
    base = (other * repeat)[: len(data)] if has_base else None
    made = encode(data, dtype, scheme, domain, base)
    assert made.codec in (
        {QUANTISED, QUANTISED_DIFFERENCE} if "difference" in domain and has_base else {QUANTISED}
    )
    assert (
        decode(
            made.codec, made.data, len(data), base if made.codec == QUANTISED_DIFFERENCE else None
        )
        == made.restored
    )
    meter = Meter(scheme)
    meter.add("x", dtype, data, made.restored)
    found = meter.measured()
    assert found.num <= len(data) // ITEM_BYTES[dtype]
    assert found.rms >= 0 and 0 <= found.largest < float("inf")


def test_a_difference_is_read_with_its_base_only() -> None:
    made = encode(WEIGHTS, "float32", "int8", "difference", BASE)
    assert made.codec == QUANTISED_DIFFERENCE and len(made.data) < len(WEIGHTS) / 2
    assert decode(made.codec, made.data, len(WEIGHTS), BASE) == made.restored
    assert decode(made.codec, made.data, len(WEIGHTS), WEIGHTS) != made.restored
    for base in (None, BASE[:-4]):
        with pytest.raises(ValueError, match="differences from a tensor of 12000 bytes"):
            decode(made.codec, made.data, len(WEIGHTS), base)


@pytest.mark.parametrize(
    ("codec", "at", "value", "size", "words"),
    [
        (QUANTISED, 0, 0, 12_000, "invalid dtype"),
        (QUANTISED, 0, 9, 12_000, "invalid dtype"),
        (QUANTISED, 0, 4, 12_000, "3000 elements"),
        (QUANTISED, 0, 3, 12_001, "not a whole number of float32"),
        (QUANTISED, 2, 1, 12_000, "codec 4 of quantised numbers of domain difference"),
        (QUANTISED_DIFFERENCE, 0, 3, 12_000, "codec 5 of quantised numbers of domain plain"),
        (QUANTISED, 1, 7, 12_000, "no scheme 7"),
        (QUANTISED, 12, 0x7F, 12_000, "elements"),
    ],
)
def test_I3_a_chunk_that_lies_is_refused_before_anything_is_allocated(
    codec: int, at: int, value: int, size: int, words: str
) -> None:
    lying = bytearray(encode(WEIGHTS, "float32", "int8", "plain").data)
    lying[at] = value
    with at_most(4 << 20), pytest.raises(ValueError, match=words):
        decode(codec, bytes(lying), size)


@settings(max_examples=150, deadline=None)
@given(
    stored=st.binary(max_size=300),
    size=st.integers(0, 5000),
    codec=st.sampled_from([QUANTISED, QUANTISED_DIFFERENCE]),
)
def test_I3_hostile_bytes_are_refused(stored: bytes, size: int, codec: int) -> None:
    with pytest.raises(ValueError):
        decode(codec, stored, size, bytes(size))


def test_codecs_that_lose_nothing_are_read_as_ever() -> None:
    assert decode(IDENTITY, b"abc", 3) == b"abc"
    with pytest.raises(ValueError, match="width"):
        decode(PLANES, b"", 3)
    with pytest.raises(ValueError, match="unknown codec 6"):
        decode(6, b"abc", 3)


def test_errors_are_measured_per_tensor_and_over_all() -> None:
    meter = Meter("int8")
    exact, near = np.array([3.0, -4.0, np.nan], "<f4"), np.array([3.0, -4.5, np.nan], "<f4")
    meter.add("a", "float32", exact[:1].tobytes(), near[:1].tobytes())
    meter.add("a", "float32", exact[1:].tobytes(), near[1:].tobytes())
    meter.add(
        "b",
        "float32",
        np.array([10.0, 0.5], "<f4").tobytes(),
        np.array([10.0, 0.75], "<f4").tobytes(),
    )
    found = meter.measured()
    assert (found.scheme, found.num) == ("int8", 4)
    assert found.largest == 0.125, "half of the largest element of its tensor, 4"
    assert found.rms == pytest.approx((0.3125 / 125.25) ** 0.5)
    zeros = Meter("int8")
    zeros.add("z", "float32", bytes(8), np.array([1e-3, 0], "<f4").tobytes())
    assert zeros.measured().largest > 1e300, "an error of nothing is no small one, and a number"
