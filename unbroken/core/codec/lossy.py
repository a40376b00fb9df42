"""The lossy chunk codecs, and the decoder for all codecs.

    dtype u8, then the chunk as `core.codec.quantised` makes it

A chunk is a run of a checkpoint's bytes. Codec 4 is self-contained, and codec 5 is a delta from a
*base*, the same range in the previous checkpoint. A chunk records its dtype, so decoding needs only
the chunk and its base. The digest covers the decoded bytes; the commit records the quantisation
error.
"""

from __future__ import annotations

import math
from contextlib import suppress
from typing import NamedTuple

import numpy as np

from unbroken.core.codec import planes
from unbroken.core.codec.items import ITEM_BYTES
from unbroken.core.codec.planes import NEEDS_BASE, QUANTISED, QUANTISED_DIFFERENCE, Room
from unbroken.core.codec.quantised import (
    DIFFERENCES,
    Domain,
    Scheme,
    domain_in,
    floats,
    quantise,
    restore,
)
from unbroken.core.journal.records import Deviation
from unbroken.core.ports import Buffer

LOSSY = frozenset({QUANTISED, QUANTISED_DIFFERENCE})
"""Codecs that do not reproduce the original bytes."""

_DTYPES = {1: "float16", 2: "bfloat16", 3: "float32", 4: "float64"}
_NUMBERS = {name: number for number, name in _DTYPES.items()}


class Quantised(NamedTuple):
    """An encoded chunk, the bytes that it decodes to, and the largest error of any element."""

    codec: int
    data: bytes
    restored: bytes
    bound: float


def encode(
    data: Buffer, dtype: str, scheme: Scheme, domain: Domain, base: Buffer | None = None
) -> Quantised:
    """Quantise a chunk.

    For a delta, `base` is the same range as decoded from the previous checkpoint.
    """
    made = quantise(data, dtype, scheme, domain, base)
    codec = QUANTISED_DIFFERENCE if domain_in(made.data) in DIFFERENCES else QUANTISED
    old = base if codec in NEEDS_BASE else None
    return Quantised(
        codec,
        bytes([_NUMBERS[dtype]]) + made.data,
        restore(made.data, dtype, len(data), old),
        made.bound,
    )


def decode(codec: int, stored: Buffer, size_bytes: int, base: Buffer | None = None) -> Buffer:
    """Decode a chunk of any codec to `size_bytes` bytes.

    Raises ValueError for malformed input, before any large allocation.
    """
    if codec not in LOSSY:
        return planes.decode(codec, stored, size_bytes, base)
    view = memoryview(stored).cast("B")
    dtype = _DTYPES.get(view[0]) if len(view) else None
    if dtype is None:
        raise ValueError("quantised data with an invalid dtype")
    if size_bytes % ITEM_BYTES[dtype]:
        raise ValueError(f"{size_bytes} bytes are not a whole number of {dtype}")
    if (domain_in(view[1:]) in DIFFERENCES) != (codec == QUANTISED_DIFFERENCE):
        raise ValueError(f"codec {codec} of quantised numbers of domain {domain_in(view[1:])}")
    return restore(view[1:], dtype, size_bytes, base)


class Layer(NamedTuple):
    """A quantised chunk to apply over its base. `stored` must remain valid until then."""

    codec: int
    stored: Buffer

    def apply(self, target: memoryview, room: Room) -> None:
        """Decode into the target, like `planes.Unpacked`. The target is unchanged on error."""
        base = bytes(target) if self.codec in NEEDS_BASE else None
        # After an error the target fails its digest check, which reports the damage.
        with suppress(ValueError):
            target[:] = memoryview(decode(self.codec, self.stored, len(target), base)).cast("B")


def unpack(codec: int, stored: Buffer, size_bytes: int, room: Room) -> planes.Unpacked | Layer:
    """Unpack an encoded chunk so that it can be applied to its base.

    Raises ValueError for malformed input.
    """
    return (
        Layer(codec, stored) if codec in LOSSY else planes.unpack(codec, stored, size_bytes, room)
    )


class Meter:
    """Measures how far quantised tensors are from the exact ones, chunk by chunk."""

    def __init__(self, scheme: str) -> None:
        self._scheme = scheme
        self._num = 0
        self._errors = self._values = self._largest = 0.0
        self._worst = self._top = 0.0  # the current tensor's largest error and value
        self._last = ""

    def add(self, name: str, dtype: str, exact: Buffer, restored: Buffer) -> None:
        """Measure the next chunk of the tensor `name`.

        The chunks of one tensor must be consecutive.
        """
        if name != self._last:
            self._close()
            self._last = name
        width = f"<u{ITEM_BYTES[dtype]}"
        values = floats(np.frombuffer(exact, width), dtype)
        with np.errstate(all="ignore"):
            apart = np.abs(floats(np.frombuffer(restored, width), dtype) - values)
        usable = np.isfinite(values) & np.isfinite(apart)
        values, apart = values[usable], apart[usable]
        if not len(values):
            return
        self._num += len(values)
        with np.errstate(over="ignore"):
            self._errors += float((apart**2).sum())
            self._values += float((values**2).sum())
        self._worst = max(self._worst, float(apart.max()))
        self._top = max(self._top, float(np.abs(values).max()))

    def measured(self) -> Deviation:
        """Return the errors measured so far."""
        self._close()
        return Deviation(
            scheme=self._scheme,
            num=self._num,
            largest=self._largest,
            rms=_ratio(math.sqrt(self._errors), math.sqrt(self._values)),
        )

    def _close(self) -> None:
        self._largest = max(self._largest, _ratio(self._worst, self._top))
        self._worst = self._top = 0.0


def _ratio(error: float, size: float) -> float:
    """Return a finite ratio, since JSON cannot hold infinity."""
    if not error:
        return 0.0
    found = error / size if size else math.inf
    return (
        found if math.isfinite(found) and math.isfinite(size) else float(np.finfo(np.float64).max)
    )
