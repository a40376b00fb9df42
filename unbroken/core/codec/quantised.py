"""Block-wise quantisation of float tensors, with a measured and stored error bound.

    scheme u8, domain u8, width of a scale u8, zero u8, elements u64, exact elements u64, bound f64,
    then scales, codes, places of exact elements, exact elements,
    each: codec u8, bytes u64, as `core.codec.planes` makes it

Each block of 128 values is scaled to the range of the code and rounded to FP8 (e4m3) or to an
integer of 8, 7, 4 or 3 bits. That choice is the *scheme*, and a rounded value is a *code*. The
*domain* says what is rounded:

- For weights, the difference from the *base*, which is the previous checkpoint as it decodes.
  Errors therefore do not accumulate.
- For second moments, the square root, or the difference of the roots. Zero stays zero and positive
  values stay positive, because optimizers divide by them.
- For other tensors, the plain value.

NaN, infinities, negative values under a root and values that would overflow are stored exactly.
`bound` is the largest error in the output of `restore`; negative zero may become zero. Only
correctly rounded IEEE 754 operations are used, so the output is the same on every machine. Memory:
the result and about twenty slabs of 2^20 elements.
"""

from __future__ import annotations

import struct
from typing import Literal, NamedTuple

import numpy as np
import numpy.typing as npt

from unbroken.core.codec import planes
from unbroken.core.codec.items import ITEM_BYTES
from unbroken.core.journal.records import Piece
from unbroken.core.ports import Buffer

Scheme = Literal["fp8", "int8", "int7", "int4", "int3"]
Domain = Literal["plain", "difference", "root", "root_difference"]

BLOCK = 128
"""Elements that share a 4-byte scale, which costs a quarter of a bit each."""

DTYPES = frozenset({"float16", "bfloat16", "float32", "float64"})
"""The dtypes that can be quantised. Others are stored exactly."""

SECOND_MOMENTS = frozenset({"exp_avg_sq", "max_exp_avg_sq", "square_avg", "exp_inf"})
"""Names of the optimizer states that torch's optimizers divide the update by."""

DIFFERENCES: frozenset[Domain] = frozenset({"difference", "root_difference"})
"""Domains that need a base."""

_SCHEMES: dict[str, int] = {"exact": 0, "fp8": 1, "int8": 2, "int4": 3, "int7": 4, "int3": 5}
_DOMAINS: dict[Domain, int] = {"plain": 0, "difference": 1, "root": 2, "root_difference": 3}
_WITHOUT_BASE: dict[Domain, Domain] = {"difference": "plain", "root_difference": "root"}
_ROOTS = frozenset({"root", "root_difference"})
_NIBBLES = frozenset({"int4", "int3"})
_HEAD = struct.Struct("<BBBBQQd")
_SECTION = struct.Struct("<BQ")
_SLAB = 1 << 20
_SIGNED = {"int8": 127.0, "int7": 63.0, "int4": 7.0, "int3": 3.0, "fp8": 448.0}
_SINGLE = np.finfo(np.float32)
_UNSIGNED = {"int8": 255.0, "int7": 127.0, "int4": 15.0, "int3": 7.0, "fp8": 448.0}

Floats = npt.NDArray[np.float64]
Codes = npt.NDArray[np.uint8]


class _Way(NamedTuple):
    """How one tensor is quantised."""

    dtype: str
    scheme: str
    domain: str

    @property
    def limit(self) -> float:
        """The largest code."""
        return (_UNSIGNED if self.domain == "root" else _SIGNED)[self.scheme]


class Quantised(NamedTuple):
    """A quantised tensor.

    `bound` is the largest possible error, and `num_exact` elements are stored exactly.
    """

    data: bytes
    bound: float
    num_exact: int


def domain_of(piece: Piece) -> Domain:
    """Choose from a tensor's name and kind whether to quantise values, deltas or square roots."""
    if piece.pointer.rpartition("/")[2] in SECOND_MOMENTS:
        return "root"
    return "difference" if piece.kind == "parameter" else "plain"


def quantise(
    data: Buffer, dtype: str, scheme: Scheme, domain: Domain = "plain", base: Buffer | None = None
) -> Quantised:
    """Encode little-endian elements.

    `base` is the same data as decoded from the previous checkpoint. Without a base of equal size,
    the values are quantised instead of their deltas. If quantising saves nothing, they are stored
    exactly, with bound 0. Raises ValueError for a dtype that is not in DTYPES. Costs about 15 s of
    CPU time per GB of float32.
    """
    width = _width(dtype, len(data))
    if base is None or len(base) != len(data):
        domain = _WITHOUT_BASE.get(domain, domain)
    count = len(data) // width
    raw = np.frombuffer(data, f"<u{width}", count)
    old = (
        np.frombuffer(base, f"<u{width}", count)
        if domain in DIFFERENCES and base is not None
        else None
    )
    way = _Way(dtype, scheme, domain)
    scale_type = _scale_type(raw, old, way)
    parts, bound = [], 0.0
    for start in range(0, count, _SLAB):
        before = None if old is None else old[start : start + _SLAB]
        part = _encode(raw[start : start + _SLAB], before, way, scale_type)
        bound = max(bound, part.bound)
        parts.append(part)
    exact = (
        np.concatenate([part.exact + i * _SLAB for i, part in enumerate(parts)])
        if parts
        else np.empty(0, np.int64)
    )
    gaps = np.diff(exact, prepend=0).astype("<u8")
    sections = [
        (b"".join(part.scales.tobytes() for part in parts), scale_type.itemsize),
        (b"".join(_packed(part.codes, scheme).tobytes() for part in parts), 1),
        (gaps.tobytes(), 8),
        (raw[exact].tobytes(), width),
    ]
    head = _HEAD.pack(
        _SCHEMES[scheme], _DOMAINS[domain], scale_type.itemsize, 0, count, len(exact), bound
    )
    stored = b"".join((head, *(_section(part, wide) for part, wide in sections)))
    if len(stored) < len(data):
        return Quantised(stored, bound, len(exact))
    return Quantised(
        _HEAD.pack(0, 0, 0, 0, count, count, 0.0) + _section(bytes(data), width), 0.0, count
    )


def restore(stored: Buffer, dtype: str, size_bytes: int, base: Buffer | None = None) -> bytes:
    """Decode the result of `quantise`. Each element is within the stored error bound.

    Raises ValueError unless `stored` is what `quantise` makes of `size_bytes` such bytes with that
    base.

    Nothing larger than the result is allocated for what `stored` claims. Cost: some 4 s of CPU time
    per GB of float32.
    """
    width = _width(dtype, size_bytes)
    scheme, domain, scale_bytes, count, num_exact, _ = _head(stored)
    if count != size_bytes // width or num_exact > count:
        raise ValueError(
            f"{count} elements, {num_exact} of them exact, expected {size_bytes // width}"
        )
    view, at = memoryview(stored).cast("B"), _HEAD.size
    if scheme == "exact":
        data, at = _read_section(view, at, size_bytes)
        _require_end(view, at)
        return bytes(data)
    if domain in DIFFERENCES and (base is None or len(base) != size_bytes):
        raise ValueError(
            f"differences from a tensor of {size_bytes} bytes, but that has "
            f"{0 if base is None else len(base)}"
        )
    way = _Way(dtype, scheme, domain)
    slabs = [min(_SLAB, count - start) for start in range(0, count, _SLAB)]
    num_codes = sum(-(-slab // 2) if scheme in _NIBBLES else slab for slab in slabs)
    scales_raw, at = _read_section(view, at, sum(-(-slab // BLOCK) for slab in slabs) * scale_bytes)
    codes, at = _read_section(view, at, num_codes)
    gaps, at = _read_section(view, at, num_exact * 8)
    exact, at = _read_section(view, at, num_exact * width)
    _require_end(view, at)
    scales = np.frombuffer(scales_raw, f"<f{scale_bytes}").astype(np.float64)
    if not (np.isfinite(scales).all() and (scales >= 0).all()):
        raise ValueError("invalid scale")
    out = np.empty(count, f"<u{width}")
    old = (
        np.frombuffer(base, f"<u{width}", count)
        if domain in DIFFERENCES and base is not None
        else None
    )
    code_at = 0
    for number, slab in enumerate(slabs):
        start, length = number * _SLAB, -(-slab // 2) if scheme in _NIBBLES else slab
        some = _unpacked(np.frombuffer(codes, np.uint8, length, code_at), scheme, slab)
        blocks = scales[number * (_SLAB // BLOCK) :][: -(-slab // BLOCK)]
        out[start : start + slab] = _decode(
            some, blocks, None if old is None else old[start : start + slab], way
        )
        code_at += length
    places = np.cumsum(np.frombuffer(gaps, "<u8"))
    if num_exact and ((places >= count).any() or (places[1:] <= places[:-1]).any()):
        raise ValueError("places of exact elements that do not ascend within the tensor")
    out[places.astype(np.int64)] = np.frombuffer(exact, f"<u{width}")
    return out.tobytes()


def domain_in(stored: Buffer) -> Domain:
    """Return the stored domain, "plain" if nothing was quantised.

    Raise ValueError for invalid input.
    """
    return _head(stored)[1]


class _Part(NamedTuple):
    """One encoded slab. `exact` has the indexes of the elements that must be stored exactly."""

    scales: npt.NDArray[np.floating]
    codes: Codes
    exact: npt.NDArray[np.int64]
    bound: float


def _width(dtype: str, size_bytes: int) -> int:
    if dtype not in DTYPES:
        raise ValueError(f"{dtype} is not quantised: {', '.join(sorted(DTYPES))} are")
    if size_bytes % ITEM_BYTES[dtype]:
        raise ValueError(f"{size_bytes} bytes are not a whole number of {dtype}")
    return ITEM_BYTES[dtype]


def _encode(
    raw: planes.Numbers, old: planes.Numbers | None, way: _Way, scale_type: np.dtype[np.floating]
) -> _Part:
    values = floats(raw, way.dtype)
    rounded, usable = _rounded(values, None if old is None else floats(old, way.dtype), way)
    scales = _scales(rounded, way).astype(scale_type)
    codes = _codes(rounded, scales.astype(np.float64), way)
    restored = floats(_decode(codes, scales.astype(np.float64), old, way), way.dtype)
    with np.errstate(all="ignore"):
        error = np.abs(restored - values)
    usable &= np.isfinite(error)
    if way.domain in _ROOTS:
        usable &= (restored == 0) == (values == 0)
    error = np.where(usable, error, 0.0)
    worst = float(error.max(initial=0.0))
    return _Part(
        scales, codes, np.flatnonzero(~usable), float(np.nextafter(worst, np.inf)) if worst else 0.0
    )


def _rounded(values: Floats, old: Floats | None, way: _Way) -> tuple[Floats, npt.NDArray[np.bool_]]:
    """Return the values to quantise, zero where that is impossible, and the mask of the possible
    ones.
    """
    with np.errstate(all="ignore"):
        found, before = (
            (np.sqrt(values), None if old is None else np.sqrt(old))
            if way.domain in _ROOTS
            else (values, old)
        )
        found = found if before is None else found - before
    usable = np.isfinite(found)
    return np.where(usable, found, 0.0), usable


def _scale_type(
    raw: planes.Numbers, old: planes.Numbers | None, way: _Way
) -> np.dtype[np.floating]:
    """Return the dtype of the scales: float32, or float64 if a scale is out of float32's range."""
    for start in range(0, len(raw), _SLAB):
        before = None if old is None else floats(old[start : start + _SLAB], way.dtype)
        scales = _scales(
            _rounded(floats(raw[start : start + _SLAB], way.dtype), before, way)[0], way
        )
        used = scales[scales > 0]
        if len(used) and not (_SINGLE.tiny <= used.min() and used.max() <= _SINGLE.max):
            return np.dtype("<f8")
    return np.dtype("<f4")


def _scales(rounded: Floats, way: _Way) -> Floats:
    """Return each block's scale: its largest magnitude divided by the largest code.

    The scale is nonzero for a nonzero block. It is raised by 2^-22 of itself, so that rounding it
    to float32 cannot make it too small.
    """
    blocks = np.pad(np.abs(rounded), (0, -len(rounded) % BLOCK)).reshape(-1, BLOCK)
    most = blocks.max(axis=1)
    scales = most / way.limit * (1 + 2.0**-22)
    return np.where(most > 0, np.maximum(scales, 5e-324), 0.0)


def _codes(rounded: Floats, scales: Floats, way: _Way) -> Codes:
    """Return the nearest code of each element.

    In a square-root domain, only zero gets the zero code.
    """
    each = np.repeat(scales, BLOCK)[: len(rounded)]
    with np.errstate(all="ignore"):
        small = np.where(each > 0, np.abs(rounded) / each, 0.0)
    if way.scheme == "fp8":
        size: npt.NDArray[np.int64] = _fp8_codes(small)
    else:
        size = np.rint(np.minimum(small, way.limit)).astype(np.int64)
    if way.domain == "root":
        return np.where((rounded > 0) & (size == 0), 1, size).astype(np.uint8)
    if way.scheme == "fp8":
        return (size | np.where(rounded < 0, 0x80, 0)).astype(np.uint8)
    signed = np.where(rounded < 0, -size, size)
    return (signed & (0xF if way.scheme in _NIBBLES else 0xFF)).astype(np.uint8)


def _decode(codes: Codes, scales: Floats, old: planes.Numbers | None, way: _Way) -> planes.Numbers:
    """Return the bit patterns of the elements that the codes stand for."""
    if way.scheme == "fp8":
        numbers = _FP8[codes]
    elif way.domain == "root":
        numbers = codes.astype(np.float64)
    elif way.scheme not in _NIBBLES:
        numbers = codes.view(np.int8).astype(np.float64)
    else:
        # Extend the sign of a 4-bit code.
        numbers = ((codes ^ 8).astype(np.int16) - 8).astype(np.float64)
    with np.errstate(all="ignore"):
        numbers *= np.repeat(scales, BLOCK)[: len(codes)]
        if old is not None:
            before = floats(old, way.dtype)
            numbers += np.sqrt(before) if way.domain in _ROOTS else before
        if way.domain in _ROOTS:
            numbers = np.square(np.maximum(numbers, 0))
        return _patterns(numbers, way.dtype)


def floats(raw: planes.Numbers, dtype: str) -> Floats:
    """Reinterpret bit patterns as floats."""
    with np.errstate(all="ignore"):  # a signalling NaN
        if dtype == "bfloat16":
            return (raw.astype(np.uint32) << 16).view(np.float32).astype(np.float64)
        return raw.view(f"<f{raw.itemsize}").astype(np.float64)


def _patterns(numbers: Floats, dtype: str) -> planes.Numbers:
    """Round to the dtype and return the bit patterns. Values out of range become infinite."""
    if dtype != "bfloat16":
        return numbers.astype(f"<f{ITEM_BYTES[dtype]}").view(f"<u{ITEM_BYTES[dtype]}")
    bits = numbers.astype(np.float32).view(np.uint32)
    rounded = (bits + (np.uint32(0x7FFF) + ((bits >> 16) & 1))) >> 16
    return np.where(np.isnan(numbers), 0x7FC0, rounded).astype("<u2")


def _packed(codes: Codes, scheme: str) -> Codes:
    if scheme not in _NIBBLES:
        return codes
    pairs = np.pad(codes, (0, len(codes) % 2)).reshape(-1, 2)
    return (pairs[:, 0] | (pairs[:, 1] << 4)).astype(np.uint8)


def _unpacked(codes: Codes, scheme: str, count: int) -> Codes:
    if scheme not in _NIBBLES:
        return codes
    return np.stack((codes & 0xF, codes >> 4), axis=1).reshape(-1)[:count]


def _fp8_table() -> Floats:
    """Return the value of each e4m3 code.

    The NaN codes 0x7F and 0xFF map to the largest magnitude.
    """
    size = np.arange(128)
    exponent, mantissa = size >> 3, (size & 7) / 8
    found = np.where(exponent == 0, mantissa * 2.0**-6, (1 + mantissa) * 2.0 ** (exponent - 7))
    found[127] = found[126]
    return np.concatenate((found, -found))


_FP8 = _fp8_table()


def _fp8_codes(small: Floats) -> npt.NDArray[np.int64]:
    """Return the nearest FP8 codes of non-negative numbers, rounding ties to even."""
    exponent = np.clip(np.frexp(np.maximum(small, 2.0**-6))[1] - 1, -6, 8)
    steps = np.rint(np.ldexp(np.minimum(small, _SIGNED["fp8"]), 3 - exponent))
    codes: npt.NDArray[np.int64] = np.minimum((exponent + 7) * 8 + steps.astype(np.int64) - 8, 126)
    return codes


def _section(data: bytes, width: int) -> bytes:
    encoded = planes.encode(data, width)
    return _SECTION.pack(encoded.codec, len(encoded.data)) + bytes(encoded.data)


def _read_section(view: memoryview, at: int, size_bytes: int) -> tuple[Buffer, int]:
    if len(view) - at < _SECTION.size:
        raise ValueError("cut short")
    codec, length = _SECTION.unpack_from(view, at)
    at += _SECTION.size
    if len(view) - at < length:
        raise ValueError("cut short")
    if codec not in (planes.IDENTITY, planes.PLANES):
        raise ValueError(f"a section of codec {codec}")
    return planes.decode(codec, view[at : at + length], size_bytes), at + length


def _require_end(view: memoryview, at: int) -> None:
    if at != len(view):
        raise ValueError(f"{len(view) - at} bytes after the end")


def _head(stored: Buffer) -> tuple[str, Domain, int, int, int, float]:
    """(scheme, domain, bytes of a scale, elements, exact elements, bound)."""
    if len(stored) < _HEAD.size:
        raise ValueError("cut short")
    scheme, domain, scale_bytes, zero, count, num_exact, bound = _HEAD.unpack_from(stored)
    names = (
        {number: name for name, number in _SCHEMES.items()},
        {number: name for name, number in _DOMAINS.items()},
    )
    if (
        scheme not in names[0]
        or domain not in names[1]
        or zero
        or scale_bytes not in ((0,) if not scheme else (4, 8))
    ):
        raise ValueError(
            f"no scheme {scheme} of domain {domain} with scales of {scale_bytes} bytes"
        )
    if not 0 <= bound < float("inf"):
        raise ValueError(f"a bound of {bound}")
    return names[0][scheme], names[1][domain], scale_bytes, count, num_exact, bound
