"""Lossless chunk compression: split numbers, or their deltas from an older chunk, into byte planes
and compress each with zstd.

    width u8, then for each plane: mode u8 (0 as it is, 1 zstd, 2 one value), length u32, bytes;
    then trailing bytes

Plane k holds byte k of every number, so float32 has four planes. The low bytes of trained values
look random and the high bytes hardly vary, so planes separate what compresses from what does not.
Deltas are integer differences of bit patterns, zigzag-encoded so that small ones have zero high
bytes. The entropy of a sample selects the codec. Planes rarely repeat, so zstd's match search is
minimised unless a trial shows that it helps.

The older chunk is the *base*, and `width` is the size of one number in bytes. Scratch memory is
three times the chunk.
"""

from __future__ import annotations

import mmap
import struct
import threading
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import zstandard

from unbroken.core.ports import Buffer

IDENTITY = 0
PLANES = 1
DIFFERENCE = 2
XOR = 3
"""The codec numbers, which are stored in checkpoints.

The two lossy codecs are implemented in `core.codec.lossy`.
"""

QUANTISED, QUANTISED_DIFFERENCE = 4, 5

NEEDS_BASE = frozenset({DIFFERENCE, XOR, QUANTISED_DIFFERENCE})

_RAW = 0
_ZSTD = 1
_CONSTANT = 2
_PLANE = struct.Struct("<BI")
_WIDTHS = (1, 2, 4, 8)
_SAMPLES, _SAMPLE_BYTES = 8, 1 << 10
_BLOCK = 1 << 16
"""Elements to process at a time, so that intermediate results stay in the cache."""

_ALIGNED_BYTES = 1 << 20
"""Scratch buffers from this size on start at a page boundary, so that direct I/O can fill them."""

_TRIAL_BYTES = 32 << 10
_REPEATS = 0.97
"""Use match search if it shrinks a trial below this fraction of the entropy-coded size."""

_WORTH_IT = 0.98
"""Threshold, relative to the raw size, for a codec to be worth using."""

_SINGLE_BYTES = zstandard.ZstdCompressionParameters(
    window_log=17,
    hash_log=6,
    chain_log=6,
    search_log=1,
    min_match=7,
    target_length=0,
    strategy=zstandard.STRATEGY_FAST,
)

Numbers = npt.NDArray[np.unsignedinteger]


class Encoded(NamedTuple):
    """An encoded chunk and its codec."""

    codec: int
    data: Buffer


class Room(threading.local):
    """Scratch memory, reused across chunks and grown as needed. Each thread has its own."""

    def __init__(self) -> None:
        self._kept: dict[str, bytearray | mmap.mmap] = {}
        self._compressors: dict[int, zstandard.ZstdCompressor] = {}
        self.decompressor = zstandard.ZstdDecompressor()

    def take(self, name: str, size: int) -> memoryview:
        """Return the named buffer. It still holds the data of its previous use."""
        if name not in self._kept or len(self._kept[name]) < size:
            self._kept[name] = (
                bytearray(size)
                if size < _ALIGNED_BYTES
                else mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
            )
        return memoryview(self._kept[name])[:size]

    def numbers(self, name: str, count: int, width: int) -> Numbers:
        """Return a scratch array of `count` elements."""
        return np.frombuffer(self.take(name, count * width), f"<u{width}")

    def compressor(self, level: int) -> zstandard.ZstdCompressor:
        """Return a zstd compressor. Level 0 means entropy coding with minimal match search."""
        if level not in self._compressors:
            self._compressors[level] = (
                zstandard.ZstdCompressor(compression_params=_SINGLE_BYTES)
                if not level
                else zstandard.ZstdCompressor(level=level)
            )
        return self._compressors[level]


def choose(data: Buffer, width: int, base: Buffer | None = None) -> int:
    """Choose the codec that compresses a sample of the chunk best.

    `base` has the same size and need not be verified yet.
    """
    width = width if width in _WIDTHS else 1
    codec, share = _choose(
        _sample(data, width),
        None if base is None or len(base) != len(data) else _sample(base, width),
        width,
    )
    return IDENTITY if share > _WORTH_IT else codec


def encode(data: Buffer, width: int, base: Buffer | None = None, *, level: int = 1) -> Encoded:
    """Encode with the best codec for a sample: raw, planes, or a delta from an equally long base.

    `width` is the element size.
    """
    return encode_as(choose(data, width, base), data, width, base, level=level)


def encode_as(
    codec: int,
    data: Buffer,
    width: int,
    base: Buffer | None = None,
    *,
    level: int = 1,
    room: Room | None = None,
) -> Encoded:
    """Encode with the codec from `choose`, or store raw if it saves nothing."""
    if codec == IDENTITY:
        return Encoded(IDENTITY, data)
    width, room = width if width in _WIDTHS else 1, room or Room()
    whole = len(data) // width * width
    numbers = _numbers(data, width)
    planes = _split(
        codec,
        numbers,
        _numbers(base, width) if base is not None and codec in NEEDS_BASE else None,
        room,
    )
    parts: list[Buffer] = [bytes([width])]
    for plane in planes:
        mode, coded = _plane(plane, level, room)
        parts += [_PLANE.pack(mode, len(coded)), coded]
    parts.append(memoryview(data)[whole:])
    if sum(map(len, parts)) >= _WORTH_IT * len(data):
        return Encoded(IDENTITY, data)
    return Encoded(codec, b"".join(parts))


def decode(codec: int, stored: Buffer, size_bytes: int, base: Buffer | None = None) -> Buffer:
    """Decode a chunk to `size_bytes` bytes.

    Raises ValueError for malformed input, before any large allocation.
    """
    if codec == IDENTITY:
        if len(stored) != size_bytes:
            raise ValueError(f"{len(stored)} bytes, expected {size_bytes}")
        return stored
    if codec in NEEDS_BASE and (base is None or len(base) != size_bytes):
        raise ValueError(
            f"a difference from a chunk of {size_bytes} bytes, but that has "
            f"{0 if base is None else len(base)}"
        )
    room = Room()
    unpacked = unpack(codec, stored, size_bytes, room)
    target = memoryview(
        bytearray(size_bytes) if base is None or codec not in NEEDS_BASE else bytearray(base)
    )
    unpacked.apply(target, room)
    return target


class Unpacked(NamedTuple):
    """A chunk's decompressed planes and trailing bytes.

    Raw planes are views of the stored bytes.
    """

    codec: int
    width: int
    planes: list[npt.NDArray[np.uint8] | int]
    rest: memoryview

    def apply(self, target: memoryview, room: Room) -> None:
        """Decode into `target`, which for a delta must hold the base."""
        count = len(target) // self.width
        numbers = np.frombuffer(target, f"<u{self.width}", count)
        sums, ones = (
            room.numbers(name, min(count, _BLOCK), self.width) for name in ("change", "shifted")
        )
        for at in range(0, count, _BLOCK):
            goal = numbers[at : at + _BLOCK]
            z, t = sums[: len(goal)], ones[: len(goal)]
            _join(goal if self.codec == PLANES else z, self.planes, at)
            if self.codec == DIFFERENCE:
                _unfold(z, t)
                np.add(goal, z, out=goal)
            elif self.codec == XOR:
                np.bitwise_xor(goal, z, out=goal)
        target[count * self.width :] = self.rest


def unpack(codec: int, stored: Buffer, size_bytes: int, room: Room) -> Unpacked:
    """Decompress a chunk. Raise ValueError for invalid input."""
    parsed = _parse(codec, stored, size_bytes)
    planes = [
        _read_plane(one, size_bytes // parsed.width, room.decompressor) for one in parsed.planes
    ]
    while len(planes) > 1 and isinstance(planes[-1], int) and not planes[-1]:
        planes.pop()  # the high planes of small differences are all zero, and need no work
    return Unpacked(codec, parsed.width, planes, parsed.rest)


def entropy_bytes(data: Buffer, width: int, base: Buffer | None = None) -> float:
    """Return the per-plane entropy under the best codec: the bound that `encode` approaches."""
    whole = len(data) // width * width
    numbers, old = _numbers(data, width), None if base is None else _numbers(base, width)
    ways = [PLANES] if old is None else [PLANES, DIFFERENCE, XOR]
    return min(_entropy(_transformed(way, numbers, old)) for way in ways) + len(data) - whole


def _numbers(data: Buffer, width: int) -> Numbers:
    return np.frombuffer(data, f"<u{width}", len(data) // width)


def _sample(data: Buffer, width: int) -> Numbers:
    """Return evenly spaced blocks."""
    numbers = _numbers(data, width)
    block, step = _SAMPLE_BYTES // width, len(numbers) // _SAMPLES
    if step <= block:
        return numbers
    return np.concatenate([numbers[i * step : i * step + block] for i in range(_SAMPLES)])


def _choose(sample: Numbers, base: Numbers | None, width: int) -> tuple[int, float]:
    """Return the best codec, and its estimated output as a share of the raw size."""
    if not len(sample):
        return IDENTITY, 1.0
    ways = (PLANES,) if base is None else (PLANES, DIFFERENCE, XOR)
    sizes = {way: _entropy(_transformed(way, sample, base)) for way in ways}
    best = min(sizes, key=sizes.__getitem__)
    return best, sizes[best] / (len(sample) * width)


def _transformed(codec: int, numbers: Numbers, base: Numbers | None) -> Numbers:
    if codec == PLANES:
        return numbers
    assert base is not None
    if codec == XOR:
        return numbers ^ base
    difference = numbers - base
    top = np.array(8 * difference.itemsize - 1, difference.dtype)
    folded: Numbers = (difference << np.array(1, difference.dtype)) ^ -(difference >> top)
    return folded


def _entropy(numbers: Numbers) -> float:
    """Return the zero-order entropy of all byte planes, in bytes."""
    planes = numbers.view(np.uint8).reshape(-1, numbers.itemsize)
    counts = np.array([np.bincount(planes[:, k], minlength=256) for k in range(numbers.itemsize)])
    return (
        float((counts * np.log2(len(numbers) / np.maximum(counts, 1))).sum()) / 8
        if len(numbers)
        else 0.0
    )


def _split(
    codec: int, numbers: Numbers, base: Numbers | None, room: Room
) -> list[npt.NDArray[np.uint8]]:
    """Split the elements, or their differences from `base`, into byte planes, least significant
    first.
    """
    count, width = len(numbers), numbers.itemsize
    planes = room.numbers("planes", count * width, 1).reshape(width, count)
    change, shifted = (
        room.numbers(name, min(count, _BLOCK), width) for name in ("change", "shifted")
    )
    for at in range(0, count, _BLOCK):
        some = numbers[at : at + _BLOCK]
        z, t = change[: len(some)], shifted[: len(some)]
        if base is not None:
            old = base[at : at + _BLOCK]
            if codec == XOR:
                np.bitwise_xor(some, old, out=z)
            else:
                np.subtract(some, old, out=z)
                _fold(z, t)
            some = z
        np.copyto(planes[0, at : at + _BLOCK], some, casting="unsafe")
        for k in range(1, width):
            np.right_shift(some, 8 * k, out=t)
            np.copyto(planes[k, at : at + _BLOCK], t, casting="unsafe")
    return list(planes)


def _fold(z: Numbers, t: Numbers) -> None:
    """Zigzag-encode `z` in place: 0, -1, 1, -2 become 0, 1, 2, 3. `t` is scratch memory."""
    signed = f"<i{z.itemsize}"
    np.right_shift(z.view(signed), 8 * z.itemsize - 1, out=t.view(signed))
    np.left_shift(z, 1, out=z)
    np.bitwise_xor(z, t, out=z)


def _unfold(z: Numbers, t: Numbers) -> None:
    """Undo `_fold`."""
    np.bitwise_and(z, 1, out=t)
    np.negative(t, out=t)
    np.right_shift(z, 1, out=z)
    np.bitwise_xor(z, t, out=z)


def _plane(plane: npt.NDArray[np.uint8], level: int, room: Room) -> tuple[int, Buffer]:
    """Return a plane's mode and bytes. A trial on its middle decides whether match search pays."""
    if len(plane) and plane[0] == plane[-1] and plane.min() == plane.max():
        return _CONSTANT, plane[:1].tobytes()
    sample = _sample(plane.data, 1)
    if _entropy(sample) > _WORTH_IT * len(sample):
        return _RAW, plane.data
    middle = plane[len(plane) // 2 :][: min(_TRIAL_BYTES, len(plane) // 32)].data
    repeats, single = (len(room.compressor(way).compress(middle)) for way in (level, 0))
    data = room.compressor(level if repeats < _REPEATS * single else 0).compress(plane.data)
    return (_ZSTD, data) if len(data) < len(plane) else (_RAW, plane.data)


class _Coded(NamedTuple):
    """One plane as it is stored."""

    mode: int
    data: memoryview


class _Stored(NamedTuple):
    """A stored chunk: its planes and trailing bytes."""

    width: int
    planes: list[_Coded]
    rest: memoryview


def _parse(codec: int, stored: Buffer, size_bytes: int) -> _Stored:
    """Validate the declared sizes without allocating memory for them."""
    if codec not in (PLANES, DIFFERENCE, XOR):
        raise ValueError(f"unknown codec {codec}")
    view = memoryview(stored).cast("B")
    if not len(view) or view[0] not in _WIDTHS:
        raise ValueError("invalid element width")
    width, at = view[0], 1
    count = size_bytes // width
    coded: list[_Coded] = []
    for _ in range(width):
        if len(view) - at < _PLANE.size:
            raise ValueError("cut short")
        mode, length = _PLANE.unpack_from(view, at)
        at += _PLANE.size
        if len(view) - at < length:
            raise ValueError("cut short")
        coded.append(_Coded(mode, view[at : at + length]))
        _check(coded[-1], count)
        at += length
    if len(view) - at != size_bytes - count * width:
        raise ValueError(
            f"{len(view) - at} bytes after its planes, expected {size_bytes - count * width}"
        )
    return _Stored(width, coded, view[at:])


def _check(coded: _Coded, count: int) -> None:
    length = len(coded.data)
    if (coded.mode == _CONSTANT and length == 1) or (coded.mode == _RAW and length == count):
        return
    if coded.mode != _ZSTD:
        raise ValueError(f"a plane of mode {coded.mode} with {length} bytes for {count} numbers")
    try:
        claimed = zstandard.frame_content_size(coded.data)
    except zstandard.ZstdError as error:
        raise ValueError(f"a plane that cannot be decompressed ({error})") from error
    if claimed != count:  # decompress would allocate what the frame claims
        raise ValueError(f"a plane that claims other than {count} bytes")


def _join(target: Numbers, planes: list[npt.NDArray[np.uint8] | int], at: int) -> None:
    """Interleave the planes into `target`, starting at element `at`."""
    columns = target.view(np.uint8).reshape(-1, target.itemsize)
    for k, plane in enumerate(planes):
        # Widening the lowest plane is vectorised, and it clears the planes that were dropped as
        # zero.
        np.copyto(
            columns[:, k] if k else target,
            plane if isinstance(plane, int) else plane[at : at + len(target)],
        )


def _read_plane(
    coded: _Coded, count: int, decompressor: zstandard.ZstdDecompressor
) -> npt.NDArray[np.uint8] | int:
    if coded.mode == _CONSTANT:
        return coded.data[0]
    if coded.mode == _RAW:
        return np.frombuffer(coded.data, np.uint8)
    try:
        plane = decompressor.decompress(coded.data, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise ValueError(f"a plane that cannot be decompressed ({error})") from error
    if len(plane) != count:
        raise ValueError(f"a plane of {len(plane)} bytes, expected {count}")
    return np.frombuffer(plane, np.uint8)
