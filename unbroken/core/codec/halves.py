"""Convert float32 to bfloat16 or float16 bit-exactly, without torch.

Mixed-precision training holds float32 *master* weights and a half-precision *copy*. A checkpoint
stores only the master, and a load recomputes the copy (`store/packs/derived.py`).

The conversion rounds to nearest even, overflows to infinity and keeps float16 subnormals. NaN
follows torch on x86: 0xFFFF in bfloat16, and a quiet NaN with sign and upper payload in float16. A
copy with another device's NaN does not match. CPU time per GB of float32: 0.2 s for bfloat16, 0.5 s
for float16.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import numpy.typing as npt

from unbroken.core.ports import Buffer

BLOCK = 64 << 10
"""Elements to convert at a time, so that input and output stay in the cache."""

_SAMPLES = 64

Words = npt.NDArray[np.uint16]
Bits = npt.NDArray[np.uint32]


def _to_bfloat16(bits: Bits) -> Words:
    # Add just under half of the last kept bit, and 1 more if that bit is set, so ties go to even.
    rounded = bits >> np.uint32(16)
    rounded &= np.uint32(1)
    rounded += np.uint32(0x7FFF)
    rounded += bits
    found = rounded.view(np.uint16)[1::2]  # the upper halves
    is_nan = np.isnan(bits.view(np.float32))
    if is_nan.any():
        found = np.where(is_nan, np.uint16(0xFFFF), found)
    return found


def _to_float16(bits: Bits) -> Words:
    numbers = bits.view(np.float32)
    with np.errstate(over="ignore", under="ignore", invalid="ignore"):
        found = numbers.astype(np.float16).view(np.uint16)
    is_nan = np.isnan(numbers)
    if is_nan.any():
        nan = bits[is_nan]
        found[is_nan] = (
            ((nan >> np.uint32(16)) & np.uint32(0x8000))
            | np.uint32(0x7E00)
            | ((nan & np.uint32(0x7FFFFF)) >> np.uint32(13))
        )
    return found


RULES: dict[str, tuple[str, Callable[[Bits], Words]]] = {
    "float32 to bfloat16": ("bfloat16", _to_bfloat16),
    "float32 to float16": ("float16", _to_float16),
}
"""Conversion rules by their stored name, each with its result dtype and function."""

RULE_FOR = {dtype: rule for rule, (dtype, _) in RULES.items()}
"""The rule that makes a copy of this dtype."""

MASTER = "float32"


def halve(rule: str, master: Buffer, out: memoryview[Any]) -> None:
    """Write the copy of `master`, which has twice as many bytes, into `out`."""
    _, make = RULES[rule]
    bits, words = np.frombuffer(master, "<u4"), np.frombuffer(out, "<u2")
    for start in range(0, len(bits), BLOCK):
        words[start : start + BLOCK] = make(bits[start : start + BLOCK])


def is_copy(rule: str, master: Buffer, copy: Buffer) -> bool:
    """Return True if `copy` equals the result of `halve` bit for bit.

    Stops at the first block that differs.
    """
    _, make = RULES[rule]
    bits, words = np.frombuffer(master, "<u4"), np.frombuffer(copy, "<u2")
    if len(bits) != len(words):
        return False
    return all(
        bool((make(bits[at : at + BLOCK]) == words[at : at + BLOCK]).all())
        for at in range(0, len(bits), BLOCK)
    )


def sample(copy: Buffer) -> bytes:
    """Return evenly spaced elements of a copy, as a cheap fingerprint."""
    words = np.frombuffer(copy, "<u2")
    return bytes(words[_spread(len(words))].tobytes())


def sample_of(rule: str, master: Buffer) -> bytes:
    """Return the fingerprint of the copy that this rule would make from `master`."""
    _, make = RULES[rule]
    bits = np.frombuffer(master, "<u4")
    return make(bits[_spread(len(bits))]).tobytes()


def _spread(count: int) -> npt.NDArray[np.intp]:
    return np.linspace(0, max(count - 1, 0), min(count, _SAMPLES)).astype(np.intp)
