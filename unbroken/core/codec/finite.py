"""Detect NaN and infinity in a snapshot's bytes, so that a diverged state is not committed.

Ignoring the sign, a float's pattern grows with its value, followed by infinity and then NaN. The
signed and unsigned integer maxima of a block therefore decide exactly, without warnings or
temporaries. Costs about a third of hashing.
"""

from __future__ import annotations

import functools
from typing import NamedTuple

import numpy as np

from unbroken.core.journal.records import Piece
from unbroken.core.ports import Buffer

_FEW_BYTES = 4096
"""Data up to this size is first checked without NumPy, whose calls would take most of the time."""

_BLOCK_BYTES = 1 << 20
"""Each block is read twice, so it must fit in the CPU's cache.

With smaller ones, the calls cost more than the scan.
"""

NUMBERS_ONLY = frozenset({"parameter", "optimizer_state"})
"""Kinds of pieces in which infinity is an error.

Buffers and frozen parameters may hold it, for example as an attention mask.
"""

NO_NAN = NUMBERS_ONLY | {"buffer", "frozen"}
"""Kinds of pieces that must not contain NaN.

Excludes user-defined `extras`, and `nan_buffer`: a buffer that already held NaN when the Run was
created, such as a table with gaps or uninitialised memory.
"""

PACKED = "packed"
"""The value of `Piece.captured` for a tensor whose floating dtype only carries other bits, as 4-bit
weights do under FSDP.
"""


class _Bits(NamedTuple):
    """The lowest unsigned bit patterns that mean infinity and NaN.

    They are equal for a type without infinity.
    """

    width: int
    infinity: int
    nan: int


_IEEE = {
    "float16": (2, 0x7C00),
    "bfloat16": (2, 0x7F80),
    "float32": (4, 0x7F80_0000),
    "float64": (8, 0x7FF0 << 48),
    "complex64": (4, 0x7F80_0000),
    "complex128": (8, 0x7FF0 << 48),
    "float8_e5m2": (1, 0x7C),
}
_TYPES = {name: _Bits(width, infinity, infinity + 1) for name, (width, infinity) in _IEEE.items()}
_TYPES["float8_e4m3fn"] = _Bits(1, 0x7F, 0x7F)

_ONE_NAN = {"float8_e4m3fnuz": 0x80, "float8_e5m2fnuz": 0x80, "float8_e8m0fnu": 0xFF}
"""Types whose only non-finite value is one byte."""


def fault(dtype: str, data: Buffer) -> str:
    """Return "NaN" if any of these little-endian elements is NaN, else "inf" if any is infinite,
    else "".
    """
    if dtype in _ONE_NAN:
        found = any(
            _ONE_NAN[dtype] in bytes(data[i : i + _BLOCK_BYTES])
            for i in range(0, len(data), _BLOCK_BYTES)
        )
        return "NaN" if found else ""
    kind = _TYPES.get(dtype)
    if kind is None or not len(data):
        return ""
    if len(data) <= _FEW_BYTES and _has_small_exponents(bytes(data), kind):
        return ""
    worst = _largest(data, kind.width)
    return "NaN" if worst >= kind.nan else "inf" if worst >= kind.infinity else ""


def must_be_number(piece: Piece) -> bool:
    """Return True if NaN in this piece is an error."""
    return piece.kind in NO_NAN and piece.captured != PACKED


def poison(piece: Piece, data: Buffer) -> str:
    """Describe the non-finite values that this piece must not contain, or return ""."""
    if not must_be_number(piece):
        return ""
    found = fault(piece.dtype, data)
    return (
        f"{piece.pointer} holds {found}"
        if found == "NaN" or (found and piece.kind in NUMBERS_ONLY)
        else ""
    )


def _has_small_exponents(data: bytes, kind: _Bits) -> bool:
    """Return True if the elements' highest bytes show that all are finite."""
    highest = data[kind.width - 1 :: kind.width]
    return not highest.translate(None, _bytes_below(kind.infinity >> 8 * (kind.width - 1)))


@functools.cache
def _bytes_below(limit: int) -> bytes:
    """Return the bytes that are below `limit` without their sign bit."""
    return bytes(value for value in range(256) if value & 0x7F < limit)


def _largest(data: Buffer, width: int) -> int:
    """Return the largest bit pattern, ignoring the sign bit."""
    signed, unsigned = np.frombuffer(data, f"<i{width}"), np.frombuffer(data, f"<u{width}")
    sign, count = 1 << (8 * width - 1), _BLOCK_BYTES // width
    worst = 0
    for start in range(0, len(signed), count):
        positive = int(np.maximum.reduce(signed[start : start + count]))
        negative = int(np.maximum.reduce(unsigned[start : start + count])) - sign
        worst = max(worst, positive, negative)
    return worst
