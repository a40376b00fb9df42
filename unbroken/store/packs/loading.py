"""Read and verify pieces from packs.

Large pieces are read directly into their final memory. Several threads each take one chunk at a
time: they read it, apply its deltas in order and hash the result, which verifies the whole chain.

A chunk is hashed in *leaves* of 1 MiB, from which the piece's digest follows without a second pass.
A piece's *extents* are the byte ranges of chunks that make it up.

Files are not mapped. A mapped page can be evicted and read again after it was verified, and an I/O
error there kills the process.
"""

from __future__ import annotations

import mmap
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

from msgspec import UNSET

from unbroken.core.codec.digest import digest, join_leaves, leaf_digest
from unbroken.core.codec.halves import halve
from unbroken.core.codec.lossy import unpack
from unbroken.core.codec.planes import IDENTITY, Room
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import ChunkRef, Manifest, StoredPiece
from unbroken.core.limits import LEAF_BYTES
from unbroken.core.ports import Buffer, Tier
from unbroken.core.readable import progress
from unbroken.store.packs.derived import PieceKey, by_master
from unbroken.store.packs.manifests import is_cut_at_leaves
from unbroken.store.packs.packs import MAX_CHUNK_BYTES, Read, chunk_leaves, read_chunk
from unbroken.store.pipeline import side_by_side
from unbroken.store.sealed import required
from unbroken.store.tiers.prefetch import Range, foreseen, reading

AHEAD_BYTES = 16 << 20
"""From this size on chunks are read by several threads."""

OWN_PAGES_BYTES = 256 << 10
"""A piece of at least this size is read into pages of its own, so that it needs no further copy."""

_CACHED_CHUNKS = 2

READ_THREADS = 8
"""Enough to keep the device busy while some threads hash, even on two cores."""

_HUGE_PAGE_BYTES = 2 << 20


def read_pieces(
    tier: Tier, manifest: Manifest, wanted: Iterable[StoredPiece]
) -> Iterator[tuple[StoredPiece, Buffer]]:
    """Yield pieces with their verified bytes, in the order of their chunks.

    A derived half-precision copy comes right before the float32 master that it is rounded from. A
    piece of at least OWN_PAGES_BYTES is a view of new memory, which the caller may keep and modify.

    Memory: two pieces, and per thread one chunk, or three for deltas. An object store takes 72 MiB
    more.
    """
    asked = list(wanted)
    copies = by_master(asked)
    if not copies:
        yield from _read_stored(tier, manifest, asked)
        return
    stored_ones = {_name(stored): stored for stored in asked if stored.derived_from is UNSET}
    to_read = dict(stored_ones)
    to_read |= {
        _name(stored): stored
        for stored in manifest.pieces
        if _name(stored) in copies and stored.derived_from is UNSET
    }
    for master, data in _read_stored(tier, manifest, to_read.values()):
        for copy in copies.pop(_name(master), ()):
            yield copy, _halved(copy, master, data, manifest.chunks)
        if _name(master) in stored_ones:
            yield master, data
    for (_, pointer), lost in copies.items():
        raise Damaged(lost[0].piece.pointer, f"is derived from {pointer!r}, which is not there")


def _name(stored: StoredPiece) -> PieceKey:
    return stored.rank, stored.piece.pointer


def _halved(
    copy: StoredPiece, master: StoredPiece, data: Buffer, chunks: Sequence[ChunkRef]
) -> Buffer:
    """Derive a copy from its master's bytes, and verify it against its own digest."""
    assert copy.derived_from is not UNSET
    view = allocate(copy.size_bytes)
    halve(copy.derived_from.rule, data, view)
    if digest(view) != copy.digest:
        path = chunks[master.extents[0].chunk].pack if master.extents else copy.piece.pointer
        raise Damaged(
            path,
            f"piece {copy.piece.pointer}, derived from {master.piece.pointer}, does not match its "
            "digest",
        )
    return view if len(view) >= OWN_PAGES_BYTES else bytes(view)


def _read_stored(
    tier: Tier, manifest: Manifest, wanted: Iterable[StoredPiece]
) -> Iterator[tuple[StoredPiece, Buffer]]:
    in_order = sorted(wanted, key=lambda s: s.extents[0].chunk if s.extents else -1)
    numbers = (extent.chunk for stored in in_order for extent in stored.extents)
    with foreseen(tier, _ranges(manifest.chunks, numbers)) as early:
        yield from _read_in_order(early, manifest, in_order)


def _read_in_order(
    tier: Tier, manifest: Manifest, in_order: Sequence[StoredPiece]
) -> Iterator[tuple[StoredPiece, Buffer]]:
    chunks = Chunks(tier, manifest)
    threads = READ_THREADS if sum(s.size_bytes for s in in_order) >= AHEAD_BYTES else 1

    def read(target: _Target) -> tuple[_Target, list[bytes]]:
        return target, [] if target.view is None else chunks.into(target.number, target.view)

    leaves: list[bytes] = []
    for (stored, number, view), found in side_by_side(
        _targets(in_order, manifest.chunks), read, threads
    ):
        if view is None:
            yield stored, assemble(stored, chunks)
            continue
        leaves += found
        if number == stored.extents[-1].chunk:
            if join_leaves(leaves) != stored.digest:
                raise Damaged(
                    manifest.chunks[number].pack,
                    f"piece {stored.piece.pointer} does not match its digest",
                )
            leaves.clear()
            yield stored, memoryview(view.obj)[: stored.size_bytes]


class _Target(NamedTuple):
    """A chunk and its position in a piece's memory.

    Without a view, the whole piece has to be assembled from parts of chunks.
    """

    stored: StoredPiece
    number: int = -1
    view: memoryview | None = None


def _targets(pieces: Iterable[StoredPiece], chunks: Sequence[ChunkRef]) -> Iterator[_Target]:
    for stored in pieces:
        if not _is_row(stored, chunks):
            yield _Target(stored)
            continue
        memory, start = memoryview(fresh(stored.size_bytes)), 0
        for extent in stored.extents:
            yield _Target(stored, extent.chunk, memory[start : start + extent.length])
            start += extent.length


def fresh(size: int) -> mmap.mmap:
    """Allocate at least `size` bytes of new pages.

    Huge pages avoid most page faults. They can be slower if the kernel must first assemble them, or
    if a hypervisor must first provide their memory.
    """
    # Linux aligns only multiples of a huge page.
    unit = _HUGE_PAGE_BYTES if size >= _HUGE_PAGE_BYTES else mmap.PAGESIZE
    memory = mmap.mmap(-1, -(-size // unit) * unit, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if size >= _HUGE_PAGE_BYTES:
        with suppress(OSError, AttributeError):  # not every system has them
            memory.madvise(mmap.MADV_HUGEPAGE, 0, size - size % unit)
    return memory


def allocate(size: int) -> memoryview:
    """Return `size` writable bytes, on pages of their own if they are many."""
    return memoryview(fresh(size) if size >= OWN_PAGES_BYTES else bytearray(size))[:size]


def _is_row(stored: StoredPiece, chunks: Sequence[ChunkRef]) -> bool:
    """Return True for a large piece of whole, distinct chunks, which can be read in place.

    A piece that repeats chunks does not qualify, because a small file could then declare any size.
    """
    if stored.size_bytes < OWN_PAGES_BYTES or _is_repeating(stored, chunks):
        return False
    refs = [chunks[e.chunk] for e in stored.extents]
    if len({(ref.pack, ref.offset) for ref in refs}) < len(refs):
        return False
    return all(
        ref.codec != IDENTITY or ref.stored_bytes == ref.raw_bytes for ref in refs
    ) and is_cut_at_leaves(stored, chunks)


def _fill(tier: Tier, chunk: ChunkRef, view: memoryview) -> None:
    """Read a chunk's stored bytes into `view`."""
    with required(chunk.pack), reading(tier, chunk.pack) as read_into:
        count = read_into(chunk.offset, view)
    if count < len(view):
        raise Damaged(chunk.pack, f"cut short: {count} of {len(view)} bytes at {chunk.offset}")


class Chunks:
    """Reads and verifies the chunks of one manifest.

    The last few chunks are cached, because small pieces share them. Only `into` is thread-safe.
    """

    def __init__(self, tier: Tier, manifest: Manifest) -> None:
        self.refs = manifest.chunks
        self._tier = tier
        self._room = Room()
        self._kept: OrderedDict[int, Read] = OrderedDict()

    @contextmanager
    def foreseen(self, numbers: Iterable[int]) -> Iterator[None]:
        """Prefetch these chunks from an object store, in about this order, within the block."""
        tier = self._tier
        with foreseen(tier, _ranges(self.refs, numbers)) as early:
            self._tier = early
            try:
                yield
            finally:
                self._tier = tier

    def get(self, number: int) -> Read:
        """Read a chunk. For a delta, this reads its whole chain, bases first."""
        if number not in self._kept:
            self._keep(number, self._read(number))
        self._kept.move_to_end(number)
        return self._kept[number]

    def into(self, number: int, target: memoryview) -> list[bytes]:
        """Read a chunk into `target`, which has its size, and return its leaf digests.

        Safe to call from several threads.

        Raises:
            Damaged: Names the pack of the first chunk in the delta chain that is wrong.
        """
        # First decode the whole chain and verify only the result. A bad link gives a wrong digest,
        # and the chain is then read again link by link to find it.
        with suppress(ValueError):
            for ref in _chain(self.refs, number):
                self._apply(ref, target)
        leaves = chunk_leaves(target)
        progress.advance(len(target), "bytes")
        if join_leaves(leaves) == self.refs[number].id:
            return leaves
        read = self._each_verified(_chain(self.refs, number))
        target[:] = memoryview(read.data).cast("B")  # the error was transient
        return read.leaves

    def _apply(self, ref: ChunkRef, target: memoryview) -> None:
        """Decode one unverified layer of a chain onto `target`."""
        if ref.raw_bytes != len(target) or ref.stored_bytes > MAX_CHUNK_BYTES:
            raise ValueError("the chunks of a chain differ in size")
        if ref.codec == IDENTITY and ref.stored_bytes == ref.raw_bytes:
            _fill(self._tier, ref, target)
            return
        stored = self._room.take("stored", ref.stored_bytes)
        _fill(self._tier, ref, stored)
        unpack(ref.codec, stored, len(target), self._room).apply(target, self._room)

    def _read(self, number: int) -> Read:
        ref = self.refs[number]
        if ref.codec == IDENTITY or not (0 < ref.raw_bytes <= MAX_CHUNK_BYTES):
            progress.advance(ref.raw_bytes, "bytes")
            return read_chunk(self._tier, ref)
        target = memoryview(bytearray(ref.raw_bytes))
        return Read(target, self.into(number, target))

    def _each_verified(self, chain: Sequence[ChunkRef]) -> Read:
        read = read_chunk(self._tier, chain[0])
        for ref in chain[1:]:
            read = read_chunk(self._tier, ref, read.data)
        return read

    def _keep(self, number: int, read: Read) -> None:
        self._kept[number] = read
        if len(self._kept) > _CACHED_CHUNKS:
            self._kept.popitem(last=False)


def _chain(refs: Sequence[ChunkRef], number: int) -> list[ChunkRef]:
    """Return a chunk's delta chain, bases first."""
    chain = [refs[number]]
    while (base := chain[-1].base) is not UNSET:
        chain.append(refs[base])
    return chain[::-1]


def _ranges(refs: Sequence[ChunkRef], numbers: Iterable[int]) -> Iterator[Range]:
    """Yield the byte ranges to read for these chunks.

    An oversized chunk is rejected when it is reached.
    """
    for number in numbers:
        for ref in _chain(refs, number):
            if 0 < ref.stored_bytes <= MAX_CHUNK_BYTES:
                yield ref.pack, ref.offset, ref.stored_bytes


def check_claim(stored: StoredPiece, chunks: Chunks) -> None:
    """Verify a piece with repeated extents before memory is allocated, since a small file could
    declare any size. Raises Damaged.
    """
    if _is_repeating(stored, chunks.refs) and _streamed_digest(stored, chunks) != stored.digest:
        raise Damaged(
            chunks.refs[stored.extents[0].chunk].pack,
            f"piece {stored.piece.pointer} does not match its digest",
        )


def assemble(stored: StoredPiece, chunks: Chunks) -> Buffer:
    """A piece's bytes, verified."""
    check_claim(stored, chunks)
    piece = allocate(stored.size_bytes)
    start = 0
    leaves = []
    for extent in stored.extents:
        data, of_chunk = chunks.get(extent.chunk)
        piece[start : start + extent.length] = memoryview(data)[
            extent.offset : extent.offset + extent.length
        ]
        start += extent.length
        leaves += of_chunk
    value = join_leaves(leaves) if is_cut_at_leaves(stored, chunks.refs) else digest(piece)
    if start != stored.size_bytes or value != stored.digest:
        path = chunks.refs[stored.extents[0].chunk].pack if stored.extents else stored.piece.pointer
        raise Damaged(path, f"piece {stored.piece.pointer} does not match its digest")
    return piece if len(piece) >= OWN_PAGES_BYTES else bytes(piece)


def _is_repeating(stored: StoredPiece, chunks: Sequence[ChunkRef]) -> bool:
    """Return whether the piece refers to any bytes twice, in which case its size is not trusted
    until its digest is verified.
    """
    places = {
        (chunks[e.chunk].pack, chunks[e.chunk].offset): chunks[e.chunk].raw_bytes
        for e in stored.extents
    }
    return stored.size_bytes > sum(places.values())


def _streamed_digest(stored: StoredPiece, chunks: Chunks) -> str:
    """Compute a piece's digest without assembling it in memory."""
    leaves, rest = [], bytearray()
    for extent in stored.extents:
        rest += memoryview(chunks.get(extent.chunk).data)[
            extent.offset : extent.offset + extent.length
        ]
        whole = len(rest) - len(rest) % LEAF_BYTES
        leaves += [leaf_digest(rest[i : i + LEAF_BYTES]) for i in range(0, whole, LEAF_BYTES)]
        del rest[:whole]
    return join_leaves(leaves + ([leaf_digest(bytes(rest))] if rest or not leaves else []))
