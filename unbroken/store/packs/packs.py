"""Write, read and verify packs, the files that hold a checkpoint's tensor data.

A pack holds many chunks, so that a checkpoint costs only a handful of fsyncs. Its layout is:

    header    64 bytes: magic 16, format u32, min_reader u32, generation u64, nonce 16, zeros
    chunks    each at a multiple of 4096, with zeros between them
    footer    a JSON list of [id, offset, stored_bytes, raw_bytes, codec], one *line* per chunk;
              from format 5 on, compressed as one zstd frame
    trailer   64 bytes: footer offset u64, footer length u64, digest of header and footer 32,
              zeros 8, magic 8

Numbers are little-endian. Every byte is covered: the header and footer by the trailer's digest,
chunks by the digests in the footer, the rest is zero. A chunk's id in the footer is the digest of
its stored bytes, and its id in a manifest that of its decoded bytes. The two are equal only for a
chunk without a codec. The header names the generation that wrote the pack. The first byte of its
nonce varies by node (`paths.spread`).
"""

from __future__ import annotations

import itertools
import struct
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import msgspec
from msgspec import UNSET, Struct

from unbroken.core.codec.digest import join_leaves, leaf_digest, text_digest
from unbroken.core.codec.lossy import decode
from unbroken.core.codec.planes import IDENTITY, NEEDS_BASE
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import ChunkRef, Count, Digest, Piece
from unbroken.core.limits import LEAF_BYTES, PACK_BYTES
from unbroken.core.ports import Buffer, Tier
from unbroken.core.readable import progress
from unbroken.store.paths import is_named_after, nonce_hex
from unbroken.store.pipeline import side_by_side
from unbroken.store.sealed import (
    BROKEN_INPUT,
    FORMAT,
    SQUEEZED_FORMAT,
    check_format,
    required,
    squeeze,
    unsqueezed,
)

ALIGN_BYTES = 4096
MAX_CHUNK_BYTES = 32 << 20
"""The largest chunk, raw or stored. Bounds the allocation that a corrupt size can cause."""

_MAGIC = b"unbroken/pack\0\0\0"
_END = b"unbr/end"
_HEADER = struct.Struct("<16sIIQ16s16x")
_TRAILER = struct.Struct("<QQ32s8x8s")
_MAX_FOOTER_BYTES = 64 << 20


class ChunkPosition(NamedTuple):
    """The position of a chunk: the `nth` of a piece that belongs to one rank, or to all (None)."""

    rank: int | None
    piece: Piece
    nth: int


class Chunk(NamedTuple):
    """A chunk to write.

    `number` is its index in the manifest, and `place` is None if small pieces share it.

    `stored` is the encoding of `data` by `codec`, or None to write `data` itself. `raw_bytes` gives
    the size if `data` is absent. `is_resident` means that `data` is a view of memory that stays
    allocated anyway.
    """

    number: int
    id: str
    data: Buffer
    place: ChunkPosition | None = None
    codec: int = IDENTITY
    stored: Buffer | None = None
    raw_bytes: int = -1
    is_resident: bool = False

    @property
    def num_raw(self) -> int:
        """Size before encoding."""
        return len(self.data) if self.raw_bytes < 0 else self.raw_bytes

    @property
    def content(self) -> Buffer:
        """The bytes to write."""
        return self.data if self.stored is None else self.stored

    @property
    def held_bytes(self) -> int:
        """The memory that is freed when this chunk has been written."""
        return (0 if self.is_resident else len(self.data)) + len(self.stored or b"")


class Origin(NamedTuple):
    """The generation that writes, or wrote, a pack."""

    generation: int
    nonce: str


class Packed(Struct, frozen=True, array_like=True):
    """One line of a pack's footer. `id` is the digest of the stored bytes."""

    id: Digest
    offset: Count
    stored_bytes: Count
    raw_bytes: Count
    codec: Count


class Read(NamedTuple):
    """A verified chunk and the digests of its leaves, which also serve the piece it belongs to."""

    data: Buffer
    leaves: list[bytes]


def chunk_leaves(data: Buffer) -> list[bytes]:
    """Return the hash of each 1 MiB *leaf* of a chunk. `join_leaves` turns them into its id."""
    view = memoryview(data).cast("B")
    return [leaf_digest(view[i : i + LEAF_BYTES]) for i in range(0, max(1, len(view)), LEAF_BYTES)]


def write_packs(
    tier: Tier, chunks: Iterator[Chunk], origin: Origin, new_path: Callable[[], str]
) -> dict[int, ChunkRef]:
    """Write all chunks durably, in packs of about PACK_BYTES, and return their locations by index.

    Holds one chunk at a time.
    """
    refs: dict[int, ChunkRef] = {}
    for group in in_packs(chunks):
        refs |= write_pack(tier, new_path(), group, origin)
    return refs


def in_packs(chunks: Iterable[Chunk]) -> Iterator[Iterator[Chunk]]:
    """Split chunks into those of each pack. Use up each group before taking the next."""
    count, end = 0, 0

    def pack_of(chunk: Chunk) -> int:
        nonlocal count, end
        if not end or end + chunk.num_raw > PACK_BYTES:
            count, end = count + 1, _HEADER.size
        end += -end % ALIGN_BYTES + len(chunk.content)
        return count

    return (group for _, group in itertools.groupby(chunks, pack_of))


def write_pack(
    tier: Tier, path: str, chunks: Iterable[Chunk], origin: Origin
) -> dict[int, ChunkRef]:
    """Write one pack durably, and return the locations of its chunks by index."""
    refs: dict[int, ChunkRef] = {}

    def parts() -> Iterator[Buffer]:
        header = _HEADER.pack(
            _MAGIC, FORMAT, FORMAT, origin.generation, bytes.fromhex(nonce_hex(origin.nonce))
        )
        yield header
        offset = len(header)
        footer: list[Packed] = []
        for chunk in chunks:
            gap = -offset % ALIGN_BYTES
            offset += gap
            data = chunk.content
            refs[chunk.number] = ChunkRef(
                id=chunk.id,
                pack=path,
                offset=offset,
                stored_bytes=len(data),
                raw_bytes=chunk.num_raw,
                codec=chunk.codec,
                sum=UNSET if chunk.codec == IDENTITY else join_leaves(chunk_leaves(data)),
            )
            footer.append(packed(refs[chunk.number]))
            yield bytes(gap)
            yield data
            offset += len(data)
            progress.advance(chunk.num_raw, "bytes")
        raw = squeeze(msgspec.json.encode(footer))
        yield raw
        yield _TRAILER.pack(offset, len(raw), _digest(header, raw), _END)

    tier.create(path, parts())
    return refs


def read_chunk(tier: Tier, ref: ChunkRef, base: Buffer | None = None) -> Read:
    """Read and verify a chunk's raw bytes. For a delta, `base` holds the bytes of its base.

    Raises Damaged with the pack's name, or Transient if a retry may help.
    """
    if not (0 < ref.raw_bytes <= MAX_CHUNK_BYTES and 0 < ref.stored_bytes <= MAX_CHUNK_BYTES):
        raise Damaged(
            ref.pack,
            f"chunk at {ref.offset} claims {ref.stored_bytes} stored and {ref.raw_bytes} raw bytes",
        )
    if (ref.codec in NEEDS_BASE) != (base is not None):
        raise Damaged(
            ref.pack,
            f"chunk at {ref.offset} has codec {ref.codec} and {'no' if base is None else 'a'} base",
        )
    stored = _read(tier, ref.pack, ref.offset, ref.stored_bytes)
    try:
        data = decode(ref.codec, stored, ref.raw_bytes, base)
    except ValueError as error:
        raise Damaged(ref.pack, f"chunk at {ref.offset} cannot be decoded: {error}") from error
    leaves = chunk_leaves(data)
    if join_leaves(leaves) != ref.id:
        raise Damaged(ref.pack, f"chunk at {ref.offset} does not match its digest {ref.id[:16]}")
    return Read(data, leaves)


def read_stored(tier: Tier, ref: ChunkRef) -> Buffer:
    """A chunk's bytes as they are stored, verified. Raises as `read_chunk` does."""
    sum_ = ref.id if ref.sum is UNSET else ref.sum
    return read_chunk(
        tier,
        ChunkRef(
            id=sum_,
            pack=ref.pack,
            offset=ref.offset,
            stored_bytes=ref.stored_bytes,
            raw_bytes=ref.stored_bytes,
        ),
    ).data


BLOCK_BYTES = 4 << 20
"""When reading a whole pack, chunks are fetched together up to this size, so that small ones do not
cost a request each.
"""


def audit_pack(tier: Tier, path: str) -> dict[Packed, list[bytes]]:
    """Verify every byte of a pack, and return its chunks with the leaf digests of their stored
    bytes. Raises Damaged at the first fault.
    """
    frame = _Frame(tier, path)
    return {line: read.leaves for line, read in _verified(tier, path, frame)}


class PackParts:
    """A reusable iterable over a pack's bytes, which verifies each part before yielding it and
    raises Damaged otherwise.

    The header and footer are verified before the first byte. `lines` are the footer's entries. Up
    to `at_once` reads run concurrently, and memory is `at_once + 1` times BLOCK_BYTES or the
    largest chunk.
    """

    def __init__(self, tier: Tier, path: str, at_once: int = 1) -> None:
        self._tier = tier
        self._path = path
        self._at_once = at_once
        self._frame = _Frame(tier, path)
        self.lines = frozenset(self._frame.lines)

    def __iter__(self) -> Iterator[Buffer]:
        yield self._frame.header
        at = len(self._frame.header)
        for line, read in _verified(self._tier, self._path, self._frame, self._at_once):
            yield bytes(line.offset - at)
            yield read.data
            at = line.offset + line.stored_bytes
        yield self._frame.tail


class _Frame:
    """The verified header, footer and trailer of a pack.

    `end` is the offset at which the chunks end. `tail` has the footer and the trailer, which
    follow.
    """

    def __init__(self, tier: Tier, path: str) -> None:
        self.header = _read(tier, path, 0, _HEADER.size)
        if not is_named_after(path, _parse_header(self.header, path).nonce):
            raise Damaged(path, "was written by another generation than its name says")
        self.end, self.tail, self.lines = _read_footer(tier, path, self.header)


def _verified(
    tier: Tier, path: str, frame: _Frame, at_once: int = 1
) -> Iterator[tuple[Packed, Read]]:
    """Yield each stored chunk after verifying it, and check that the padding between chunks is
    zero.
    """
    blocks = _blocks(path, frame)
    for start, lines, data in side_by_side(
        blocks, lambda block: (*block, memoryview(_read(tier, path, *_span(*block)))), at_once
    ):
        end = start
        for line in lines:
            if any(data[end - start : line.offset - start]):
                raise Damaged(path, f"bytes between chunks at {end} are not zero")
            end = line.offset + line.stored_bytes
            stored = data[line.offset - start : end - start]
            leaves = chunk_leaves(stored)
            if join_leaves(leaves) != line.id:
                raise Damaged(
                    path, f"chunk at {line.offset} does not match its digest {line.id[:16]}"
                )
            progress.advance(line.stored_bytes, "bytes")
            yield line, Read(stored, leaves)


def _blocks(path: str, frame: _Frame) -> list[tuple[int, list[Packed]]]:
    """Group a pack's chunks into reads of about BLOCK_BYTES, each as (start offset, footer lines).

    A read starts where the previous one ends, so that it includes the padding. Raises Damaged if
    the footer's offsets or sizes are impossible.
    """
    blocks: list[tuple[int, list[Packed]]] = []
    end = _HEADER.size
    for line in frame.lines:
        after = line.offset + line.stored_bytes
        if (
            line.offset % ALIGN_BYTES
            or not end <= line.offset < end + ALIGN_BYTES
            or after > frame.end
        ):
            raise Damaged(path, f"the footer places a chunk at {line.offset}, where none can be")
        if not (0 < line.raw_bytes <= MAX_CHUNK_BYTES and 0 < line.stored_bytes <= MAX_CHUNK_BYTES):
            raise Damaged(
                path,
                f"chunk at {line.offset} claims {line.stored_bytes} stored and {line.raw_bytes} "
                "raw bytes",
            )
        if line.codec == IDENTITY and line.raw_bytes != line.stored_bytes:
            raise Damaged(
                path,
                f"the footer claims {line.raw_bytes} bytes for a chunk of {line.stored_bytes} "
                "that is stored as it is",
            )
        if not blocks or after - blocks[-1][0] > BLOCK_BYTES:
            blocks.append((end, []))
        blocks[-1][1].append(line)
        end = after
    if end != frame.end:
        raise Damaged(path, f"{frame.end - end} bytes before the footer belong to no chunk")
    return blocks


def _span(start: int, lines: list[Packed]) -> tuple[int, int]:
    """Return the offset and length of the range that holds these chunks."""
    return start, lines[-1].offset + lines[-1].stored_bytes - start


def packed(ref: ChunkRef) -> Packed:
    """The footer line that a reference expects."""
    return Packed(
        ref.id if ref.sum is UNSET else ref.sum,
        ref.offset,
        ref.stored_bytes,
        ref.raw_bytes,
        ref.codec,
    )


def _read_footer(tier: Tier, path: str, header: bytes) -> tuple[int, bytes, list[Packed]]:
    with required(path):
        size = tier.size(path)
    trailer = _read(tier, path, max(0, size - _TRAILER.size), _TRAILER.size)
    offset, length, digest, end = _TRAILER.unpack(trailer)
    if (
        end != _END
        or any(trailer[48:56])
        or length > _MAX_FOOTER_BYTES
        or offset + length + _TRAILER.size != size
    ):
        raise Damaged(path, "the end of the file is not a pack's trailer")
    raw = _read(tier, path, offset, length)
    if _digest(header, raw) != digest:
        raise Damaged(path, "header and footer do not match the digest in the trailer")
    try:
        footer = (
            unsqueezed(raw, _MAX_FOOTER_BYTES) if _number_of(header) >= SQUEEZED_FORMAT else raw
        )
        return offset, raw + trailer, msgspec.json.decode(footer, type=list[Packed])
    except BROKEN_INPUT as e:
        raise Damaged(path, f"the footer cannot be read ({e})") from e


def _number_of(header: bytes) -> int:
    return int(_HEADER.unpack(header)[1])


def _parse_header(raw: bytes, path: str) -> Origin:
    magic, number, min_reader, generation, nonce = _HEADER.unpack(raw)
    if magic != _MAGIC:
        raise Damaged(path, "is not a pack: wrong magic")
    check_format(number, min_reader, path)
    return Origin(generation, nonce.hex())


def _read(tier: Tier, path: str, offset: int, length: int) -> bytes:
    with required(path):
        data = tier.read(path, offset, length)
    if len(data) != length:
        raise Damaged(path, f"cut short: {len(data)} of {length} bytes at {offset}")
    return data


def _digest(header: bytes, footer: bytes) -> bytes:
    return bytes.fromhex(text_digest(header, footer))
