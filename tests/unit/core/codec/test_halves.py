"""Half-precision copies: to the bit what torch makes of the same numbers, and no other bit passes
for one.
"""

from __future__ import annotations

import numpy as np
import pytest
import torch

from unbroken.core.codec.halves import (
    BLOCK,
    MASTER,
    RULE_FOR,
    RULES,
    halve,
    is_copy,
    sample,
    sample_of,
)

DTYPES = {"bfloat16": torch.bfloat16, "float16": torch.float16}
LOWS = [
    0,
    1,
    2,
    0x0FFF,
    0x1000,
    0x1001,
    0x1FFF,
    0x2000,
    0x2001,
    0x3000,
    0x7FFE,
    0x7FFF,
    0x8000,
    0x8001,
    0xBFFF,
    0xFFFE,
    0xFFFF,
]
HALF = pytest.mark.parametrize("dtype", sorted(RULE_FOR))


def every_upper_half() -> np.ndarray:
    """All sign, exponent and high mantissa bits, each with low bits around every place where
    rounding turns; the NaNs are left out.
    """
    bits = (
        np.arange(1 << 16, dtype=np.uint32)[:, None] << np.uint32(16) | np.array(LOWS, np.uint32)
    ).ravel()
    return bits[(bits & 0x7FFFFFFF) <= 0x7F800000]


def by_torch(bits: np.ndarray, dtype: str) -> bytes:
    return (
        torch.from_numpy(bits.view(np.float32))
        .to(DTYPES[dtype])
        .view(torch.uint8)
        .numpy()
        .tobytes()
    )


def ours(bits: np.ndarray, dtype: str) -> bytes:
    out = bytearray(2 * len(bits))
    halve(RULE_FOR[dtype], bits.tobytes(), memoryview(out))
    return bytes(out)


@HALF
def test_I13_every_kind_of_number_becomes_what_torch_makes_of_it(dtype: str) -> None:
    bits = every_upper_half()
    assert ours(bits, dtype) == by_torch(bits, dtype)
    assert is_copy(RULE_FOR[dtype], bits.tobytes(), by_torch(bits, dtype))


@HALF
def test_I13_random_numbers_and_ones_just_between_two(dtype: str) -> None:
    chance = np.random.default_rng(3)
    anything = chance.integers(0, 1 << 32, 200_000, np.uint32)
    anything = anything[(anything & 0x7FFFFFFF) <= 0x7F800000]
    halves = torch.arange(1 << 15, dtype=torch.int16).view(DTYPES[dtype]).float()
    halves = halves[halves.isfinite()]
    between = ((halves[1:].double() + halves[:-1].double()) / 2).float().numpy().view(np.uint32)
    around = np.concatenate([between, between + np.uint32(1), between - np.uint32(1)])
    for bits in (anything, around, around | np.uint32(0x80000000)):
        bits = bits[(bits & 0x7FFFFFFF) <= 0x7F800000]
        assert ours(bits, dtype) == by_torch(bits, dtype)


NANS = np.array(
    [
        0x7F800001,
        0xFF800001,
        0x7FC00000,
        0xFFC00000,
        0x7FFFFFFF,
        0xFFFFFFFF,
        0x7F812345,
        0xFFA54321,
    ],
    np.uint32,
)


def test_a_nan_becomes_the_one_that_the_format_names() -> None:
    assert np.frombuffer(ours(NANS, "bfloat16"), "<u2").tolist() == [0xFFFF] * 8
    expected = [0x7E00, 0xFE00, 0x7E00, 0xFE00, 0x7FFF, 0xFFFF, 0x7E09, 0xFF2A]
    assert np.frombuffer(ours(NANS, "float16"), "<u2").tolist() == expected


@pytest.mark.skipif(
    not torch.backends.cpu.get_cpu_capability().startswith("AVX"),
    reason="another CPU makes other NaNs",
)
@HALF
def test_a_nan_becomes_what_torch_makes_of_it_here(dtype: str) -> None:
    bits = np.concatenate([NANS] * 9 + [np.float32([1.5]).view(np.uint32)])
    assert ours(bits, dtype) == by_torch(bits, dtype)


@HALF
@pytest.mark.parametrize("at", [0, 1, BLOCK - 1, BLOCK, 2 * BLOCK + 6])
@pytest.mark.parametrize("bit", [0, 15])
def test_I3_one_other_bit_anywhere_is_no_copy(dtype: str, at: int, bit: int) -> None:
    master = np.random.default_rng(1).standard_normal(2 * BLOCK + 7).astype(np.float32)
    copy = np.frombuffer(by_torch(master.view(np.uint32), dtype), "<u2").copy()
    assert is_copy(RULE_FOR[dtype], master, copy)
    copy[at] ^= np.uint16(1 << bit)
    assert not is_copy(RULE_FOR[dtype], master, copy)


def test_another_number_of_elements_is_no_copy() -> None:
    master = np.ones(10, np.float32)
    assert not is_copy(RULE_FOR["float16"], master, np.ones(9, np.float16))


@HALF
@pytest.mark.parametrize("count", [1, 2, 63, 64, 65, 10_001])
def test_samples_of_a_copy_and_of_its_master_are_equal(dtype: str, count: int) -> None:
    bits = np.random.default_rng(count).integers(0, 0x7F000000, count, np.uint32)
    copy = by_torch(bits, dtype)
    assert sample(copy) == sample_of(RULE_FOR[dtype], bits.tobytes())
    assert sample(copy) != sample_of(RULE_FOR[dtype], (bits ^ np.uint32(0x80000000)).tobytes())


def test_the_rules_are_those_of_the_format() -> None:
    assert {rule: dtype for rule, (dtype, _) in RULES.items()} == {
        "float32 to bfloat16": "bfloat16",
        "float32 to float16": "float16",
    }
    assert MASTER == "float32"


@pytest.mark.slow
@pytest.mark.timeout(3600)
@HALF
def test_I13_all_float32_numbers(dtype: str) -> None:
    """All 2^32, NaNs on CPUs with AVX only: two minutes of processor time."""
    with_nans = torch.backends.cpu.get_cpu_capability().startswith("AVX")
    for first in range(0, 1 << 32, 1 << 24):
        bits = np.arange(first, first + (1 << 24), dtype=np.uint32)
        if not with_nans:
            bits = bits[(bits & 0x7FFFFFFF) <= 0x7F800000]
        assert is_copy(RULE_FOR[dtype], bits.tobytes(), by_torch(bits, dtype)), hex(first)
