"""A slot: one rank's part of a snapshot, in a mapped file that outlives the rank.

    0      header: magic, format, state, hold, milestone, generation, step, rank, world size,
           lengths, index digest, frozen slot ids, early, in transit
    4096   index: JSON of a `SlotIndex`, followed by the `Hashes` of each piece
    ...    data, starting at a multiple of 4096

The worker sets the word `state` to WRITING before the first byte changes, and to READY after the
last. The agent sets the word `hold` while it needs the contents, as for a checkpoint. They use no
lock, because either can be killed at any time. Each sets its own word before it reads the other's,
so if `Slot.claim` and `Slot.hold` race, at least one of them backs off.
"""

from __future__ import annotations

import contextlib
import itertools
import mmap
import os
import struct
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from operator import attrgetter
from typing import ClassVar, Literal, NamedTuple

import msgspec
from blake3 import blake3
from xxhash import xxh3_128, xxh3_128_digest

from unbroken.core.errors import Damaged, UnbrokenError
from unbroken.core.host.os import available_memory_bytes, fill_memory, map_pages
from unbroken.core.journal.records import Piece, SlotIndex
from unbroken.core.journal.step_point import StepPoint
from unbroken.core.limits import MAX_JSON_BYTES, MAX_PIECES
from unbroken.core.ports import Buffer
from unbroken.core.protocol.messages import Slots
from unbroken.core.tensors.alignment import ALIGN_BYTES

State = Literal["free", "writing", "ready", "draining"]

HEADER_BYTES = 4096
FORMAT = 2
MAGIC = b"unbroken/slot\0\0\0"

LARGE_BYTES = 16 << 10
"""Smaller pieces are stored by every rank in every snapshot."""

RESERVE_BYTES = 64 << 20
"""Memory that must remain free after a slot is allocated."""

HEADROOM = 0.2
"""The fraction of the available memory that is left for what cannot be predicted, such as
activations and loader workers.
"""

_FILL_BYTES = 32 << 20
_LONG_HASH_BYTES = 1 << 20
_FREE = 0
_WRITING = 1
_READY = 2
# Positions in the header, counted in 32-bit words.
_STATE_WORD = 5
_HOLD_WORD = 6
_MILESTONE_WORD = 7
_FROZEN_ID_WORD = 32
_DEPENDS_ON_WORD = 33
_ON_DISK_WORD = 34
_AGENT_CPU_WORD = 35
_EARLY_WORD = 36
_IN_TRANSIT_WORD = 37
_HASHES = struct.Struct("16s16s")
_FACTS = struct.Struct("<QQQQQQQ32s")
_FACTS_OFFSET = 32
_STEP_DIGITS_BYTES = 64
"""Spare bytes, so that the snapshot still fits when its step and generation have more digits."""


class Hashes(NamedTuple):
    """The two hashes that a slot stores for each piece.

    `checksum` verifies the stored bytes, and `fingerprint` compares replicas. They are equal except
    for tensors on an accelerator.
    """

    checksum: bytes
    fingerprint: bytes


def pack_hashes(hashes: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Return checksums and fingerprints as a slot stores them."""
    return b"".join(itertools.starmap(_HASHES.pack, hashes))


def checksum(data: Buffer) -> bytes:
    """Return the XXH3-128 of `data`.

    It runs at memory bandwidth, and slots need no protection against forgery.
    """
    if memoryview(data).nbytes < _LONG_HASH_BYTES:
        return xxh3_128_digest(data)
    # Before xxhash 4, only `update` releases the GIL. A background thread would otherwise stop
    # training for a second per 13 GB.
    hasher = xxh3_128()
    hasher.update(data)
    return hasher.digest()


def _align(size_bytes: int) -> int:
    return -(-size_bytes // ALIGN_BYTES) * ALIGN_BYTES


def _data_bytes(index: SlotIndex) -> int:
    return max([p.offset + p.size_bytes for p in index.pieces if p.is_stored], default=0)


def _data_offset(index_bytes: int, num_pieces: int) -> int:
    return _align(HEADER_BYTES + index_bytes + num_pieces * _HASHES.size)


def slot_bytes(index: SlotIndex) -> int:
    """Size in bytes of a slot that holds a snapshot like this one, at any later step."""
    contents = Contents.of(index)
    without_pieces = msgspec.json.encode(msgspec.structs.replace(index, pieces=()))
    index_bytes = len(without_pieces) - len("[]") + len(contents.encoded) + _STEP_DIGITS_BYTES
    return _data_offset(index_bytes, len(index.pieces)) + _align(contents.data_bytes)


class Contents:
    """The encoded list of a slot's pieces, and their positions in its data area.

    The newest one is cached, because most snapshots have the same pieces as the one before.
    """

    _newest: ClassVar[Contents | None] = None

    def __init__(self, index: SlotIndex) -> None:
        self._placed = index.pieces
        self.pieces = [one.piece for one in index.pieces]
        self.encoded = msgspec.Raw(msgspec.json.encode(index.pieces))
        self.data_bytes = _data_bytes(index)

    @cached_property
    def all_spans(self) -> list[slice]:
        """Where each piece lies in the data area, in the order of the index."""
        return [slice(one.offset, one.offset + one.size_bytes) for one in self._placed]

    @cached_property
    def are_small(self) -> list[bool]:
        """Whether each piece is small and in this slot."""
        return [one.size_bytes < LARGE_BYTES and one.is_stored for one in self._placed]

    @cached_property
    def spans(self) -> dict[Piece, slice]:
        """Where each stored piece lies."""
        pairs = zip(self.pieces, self.all_spans, strict=True)
        return dict(itertools.compress(pairs, map(attrgetter("is_stored"), self._placed)))

    @classmethod
    def of(cls, index: SlotIndex) -> Contents:
        """Return the contents of an index, from the cache if possible. Safe in any thread."""
        contents = cls._newest
        if contents is None or contents._placed is not index.pieces:
            contents = cls._newest = cls(index)
        return contents


class Slot:
    """A file of `size_bytes` that a worker and its agent both map. The object owns `fd`.

    The worker is its only writer: it calls `claim`, `begin` and `finish`. The agent reads, holds
    and frees it. A docstring that begins with "Agent:" marks a method for the agent.
    """

    _mapped_ahead: ClassVar[dict[tuple[int, int], mmap.mmap]] = {}

    def __init__(self, fd: int, size_bytes: int) -> None:
        status = os.fstat(fd)
        actual = status.st_size
        if not HEADER_BYTES <= size_bytes <= actual:
            raise Damaged(
                f"slot of descriptor {fd}",
                f"{actual} bytes long, expected at least {max(size_bytes, HEADER_BYTES)}",
            )
        self.fd = fd
        self.size_bytes = size_bytes
        self._file = status.st_dev, status.st_ino
        self._map = self._mapped_ahead.get(self._file) or mmap.mmap(fd, size_bytes)
        self._view = memoryview(self._map)
        self._words = self._view[:HEADER_BYTES].cast("I")

    @classmethod
    def map_ahead(cls, slots: Sequence[Slot]) -> None:
        """Map these slots now, so that a later `Slot` for the same file reuses the mapping.

        A hot standby does this while it waits. Each call replaces the mappings of the one before.
        """
        filled = [slot for slot in slots if not slot.is_on_disk and not slot.unallocated_bytes]
        for slot in filled:
            slot.populate()
        cls._mapped_ahead = {slot._file: slot._map for slot in filled}

    @property
    def state(self) -> State:
        """The header's state. "draining" is READY and held. Raises Damaged for an unknown one."""
        state = self._words[_STATE_WORD]
        if state == _FREE:
            return "free"
        if state == _WRITING:
            return "writing"
        if state != _READY:
            raise Damaged("slot header", f"unknown state {state}")
        return "draining" if self.held else "ready"

    @property
    def is_ready(self) -> bool:
        """True if the slot holds a complete snapshot, whether or not the agent has pinned it."""
        return self._words[_STATE_WORD] == _READY

    @property
    def held(self) -> bool:
        """True while the agent needs the contents."""
        return self._words[_HOLD_WORD] != 0

    @property
    def is_in_transit(self) -> bool:
        """True while the agent holds the contents for their peer copy. Only the agent sets it."""
        return self.held and self._words[_IN_TRANSIT_WORD] != 0

    @is_in_transit.setter
    def is_in_transit(self, value: bool) -> None:
        self._words[_IN_TRANSIT_WORD] = value

    @property
    def step(self) -> int:
        """The snapshot's step. Valid only when READY."""
        return int(self._facts()[1])

    @property
    def point(self) -> StepPoint:
        """Where in that step it was taken. Valid after `begin`."""
        return StepPoint.of(self.step, early=self._words[_EARLY_WORD] != 0)

    @property
    def milestone(self) -> bool:
        """True if the snapshot is a milestone. Valid only when READY."""
        return self._words[_MILESTONE_WORD] != 0

    @property
    def stamp(self) -> tuple[int, int, int, int]:
        """Which snapshot the slot holds: (generation, step, rank, world size).

        These come from the header, unverified. `index` verifies them.
        """
        generation, step, rank, world_size = self._facts()[:4]
        return generation, step, rank, world_size

    @property
    def frozen_id(self) -> int:
        """The id of a write-once slot for frozen tensors, or 0 for a slot for snapshots."""
        return self._words[_FROZEN_ID_WORD]

    @property
    def depends_on(self) -> int:
        """The `frozen_id` of the slot with this snapshot's frozen tensors, or 0."""
        return self._words[_DEPENDS_ON_WORD]

    @property
    def is_on_disk(self) -> bool:
        """True if the file is on disk, so that the kernel can evict its pages."""
        return self._words[_ON_DISK_WORD] != 0

    @property
    def is_mapped(self) -> bool:
        """True if `populate` has nothing to do."""
        return self.is_on_disk or self._file in self._mapped_ahead

    @property
    def agent_cpu_ms(self) -> int:
        """The CPU time that the agent has spent on memory snapshots, as of its last `report_cpu`.

        It wraps at 2**32.
        """
        return self._words[_AGENT_CPU_WORD]

    @property
    def data_offset(self) -> int:
        """Where the data area starts in the file. Valid after `begin`."""
        return self._facts()[5]

    @property
    def memory(self) -> memoryview:
        """The whole mapping."""
        return self._view[:]

    @property
    def unallocated_bytes(self) -> int:
        """How much of the file has no pages yet."""
        return max(0, self.size_bytes - os.fstat(self.fd).st_blocks * 512)

    def allocate(self, size_bytes: int = 0) -> None:
        """Allocate the file's pages, or its first ones, so that writing cannot crash the process.

        Raises UnbrokenError or OSError if space runs out.
        """
        if self.unallocated_bytes:
            for offset in range(0, size_bytes or self.size_bytes, _FILL_BYTES):
                if (
                    not self.is_on_disk
                    and available_memory_bytes() < self.unallocated_bytes + RESERVE_BYTES
                ):
                    raise UnbrokenError(
                        "another process took the memory for a snapshot slot of "
                        f"{self.size_bytes} bytes"
                    )
                fill_memory(self.fd, offset, min(_FILL_BYTES, self.size_bytes - offset))

    def populate(self, size_bytes: int = 0) -> None:
        """Map the allocated pages at once, which is several times faster than taking a fault on the
        first write to each.
        """
        if not self.is_mapped:
            map_pages(self._view[: size_bytes or self.size_bytes])

    def label(self, *, frozen_id: int, is_on_disk: bool) -> None:
        """Agent: set the properties that never change."""
        self._words[_FROZEN_ID_WORD] = frozen_id
        self._words[_ON_DISK_WORD] = is_on_disk

    def adopt(self, *, frozen_id: int = 0, depends_on: int = 0) -> None:
        """Agent: take over a file that another agent has written, with this one's ids."""
        self.label(frozen_id=frozen_id, is_on_disk=True)
        self._words[_DEPENDS_ON_WORD] = depends_on
        self.release()

    def report_cpu(self, seconds: float) -> None:
        """Agent: set `agent_cpu_ms`. The worker reads it without a message."""
        self._words[_AGENT_CPU_WORD] = round(1000 * seconds) % (1 << 32)

    def begin(self, index: SlotIndex, depends_on: int = 0) -> memoryview:
        """Mark the slot WRITING, write header and index, and return the writable data area.

        The slot must come from `pick` or never have been READY (I4). The hold word may briefly be
        set by an agent that then sees WRITING and backs off.
        Raises ValueError if the slot is too small.
        """
        assert not self.is_ready, "begin on a READY slot: let pick() choose the slot"
        contents = Contents.of(index)
        encoded = msgspec.json.encode(msgspec.structs.replace(index, pieces=contents.encoded))
        data_offset = _data_offset(len(encoded), len(index.pieces))
        data_bytes = contents.data_bytes
        if data_offset + data_bytes > self.size_bytes:
            raise ValueError(
                f"slot of {self.size_bytes} bytes is too small for {data_offset + data_bytes}: "
                "ask for slots of slot_bytes(index)"
            )
        if len(index.pieces) > MAX_PIECES:
            raise ValueError(
                f"{len(index.pieces)} pieces in one snapshot, at most {MAX_PIECES} are allowed: "
                "join small values"
            )
        self._words[_STATE_WORD] = _WRITING
        self._view[: len(MAGIC)] = MAGIC
        self._words[len(MAGIC) // 4] = FORMAT
        self._words[_MILESTONE_WORD] = index.milestone
        self._words[_EARLY_WORD] = index.early
        self._words[_DEPENDS_ON_WORD] = depends_on
        _FACTS.pack_into(
            self._view,
            _FACTS_OFFSET,
            index.generation,
            index.step,
            index.rank,
            index.world_size,
            len(encoded),
            data_offset,
            data_bytes,
            blake3(encoded).digest(),
        )
        self._view[HEADER_BYTES : HEADER_BYTES + len(encoded)] = encoded
        return self._view[data_offset : data_offset + data_bytes]

    def finish(self, hashes: Sequence[Hashes] | bytes | None = None) -> None:
        """Store the hashes of the pieces, which may be packed already, and mark the slot READY.

        By default, they are computed from the data area.
        """
        assert self._words[_STATE_WORD] == _WRITING, "finish without begin"
        start = HEADER_BYTES + self._facts()[4]
        if hashes is None:
            pieces = msgspec.json.decode(self._view[HEADER_BYTES:start], type=SlotIndex).pieces
            data = self.data()
            hashes = [
                Hashes(found, found)
                for found in (checksum(data[p.offset : p.offset + p.size_bytes]) for p in pieces)
            ]
        packed = hashes if isinstance(hashes, bytes) else pack_hashes(hashes)
        self._view[start : start + len(packed)] = packed
        self._words[_STATE_WORD] = _READY

    def claim(self) -> bool:
        """Give up the contents in order to write new ones.

        Returns False, and leaves the contents as they are, if the agent holds them.
        """
        before = self._words[_STATE_WORD]
        self._words[_STATE_WORD] = _WRITING
        if self.held:
            self._words[_STATE_WORD] = before
            return False
        return True

    def hold(self, generation: int, step: int) -> bool:
        """Agent: keep this snapshot from being overwritten. Returns False if the slot lacks it."""
        self._words[_HOLD_WORD] = 1
        if self.is_ready and self.stamp[:2] == (generation, step):
            return True
        self._words[_HOLD_WORD] = 0
        return False

    def release(self) -> None:
        """Agent: the contents may be overwritten again."""
        self._words[_HOLD_WORD] = 0

    def free(self) -> None:
        """Agent: discard the contents. Call only while no worker writes this slot."""
        self._words[_STATE_WORD] = _FREE

    def index(self) -> SlotIndex:
        """Return the index of a READY slot, verified against its digest, the header and the slot's
        bounds. Raises Damaged otherwise.
        """
        name = "slot"
        if bytes(self._view[: len(MAGIC)]) != MAGIC or self._words[len(MAGIC) // 4] != FORMAT:
            raise Damaged(name, "header has not the magic and format of a slot")
        if not self.is_ready:
            raise Damaged(name, f"is {self.state}, not READY: its writer was interrupted")
        generation, step, rank, _, index_bytes, data_offset, data_bytes, digest = self._facts()
        name = f"slot of rank {rank}, generation {generation}, step {step}"
        if index_bytes > min(MAX_JSON_BYTES, self.size_bytes - HEADER_BYTES):
            raise Damaged(name, f"index of {index_bytes} bytes does not fit into {self.size_bytes}")
        if data_offset + data_bytes > self.size_bytes:
            raise Damaged(
                name,
                f"data of {data_bytes} bytes at {data_offset} does not fit into {self.size_bytes}",
            )
        encoded = bytes(self._view[HEADER_BYTES : HEADER_BYTES + index_bytes])
        if blake3(encoded).digest() != digest:
            raise Damaged(name, "index does not match its digest")
        try:
            index = msgspec.json.decode(encoded, type=SlotIndex)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise Damaged(name, f"its index cannot be decoded: {error}") from error
        if (index.generation, index.step, index.rank, index.world_size, index.early) != (
            *self.stamp,
            self.point.early,
        ):
            raise Damaged(name, "index and header name different snapshots")
        if len(index.pieces) > MAX_PIECES or _data_bytes(index) != data_bytes:
            raise Damaged(name, f"{len(index.pieces)} pieces do not fit {data_bytes} bytes of data")
        if data_offset != _data_offset(index_bytes, len(index.pieces)):
            raise Damaged(name, f"data at {data_offset} does not fit the length of the index")
        return index

    def hashes(self, index: SlotIndex) -> list[Hashes]:
        """Return the hashes of the pieces of `index`, which must come from `index()`."""
        return list(map(Hashes, *self.hash_columns(index)))

    def hash_columns(self, index: SlotIndex) -> tuple[Sequence[bytes], Sequence[bytes]]:
        """Like `hashes`, as the checksums and the fingerprints."""
        start = HEADER_BYTES + self._facts()[4]
        table = self._view[start : start + len(index.pieces) * _HASHES.size]
        values = list(itertools.chain.from_iterable(_HASHES.iter_unpack(table)))
        return values[::2], values[1::2]

    def data(self) -> memoryview:
        """The data area, read-only, without a copy. Call `index` first: it checks the bounds."""
        data_offset, data_bytes = self._facts()[5:7]
        if data_offset + data_bytes > self.size_bytes:
            raise Damaged(
                "slot",
                f"data of {data_bytes} bytes at {data_offset} does not fit into {self.size_bytes}",
            )
        return self._view[data_offset : data_offset + data_bytes].toreadonly()

    def close(self) -> None:
        """Close the descriptor and the mapping; the memory itself stays mapped until the last view
        handed out is gone.
        """
        if self.fd < 0:
            return
        os.close(self.fd)
        self.fd = -1
        self._words.release()
        self._view.release()
        if self._file in self._mapped_ahead:
            return
        # Somebody still looks at the data: the mapping goes away with that view.
        with contextlib.suppress(BufferError):
            self._map.close()

    def _facts(self) -> tuple[int, int, int, int, int, int, int, bytes]:
        """Return the header's generation, step, rank, world size, length of the index, offset and
        length of the data, and digest of the index.
        """
        return _FACTS.unpack_from(self._view, _FACTS_OFFSET)


def map_slots(reply: Slots, fds: Sequence[int]) -> list[Slot]:
    """Map the slots that an agent has sent as `reply`, with one descriptor each."""
    return [Slot(fd, size) for fd, size in zip(fds, reply.sizes, strict=True)]


def pick(
    slots: Sequence[Slot], is_awaited: Callable[[Slot], bool] = lambda slot: False
) -> Slot | None:
    """Claim the slot to write next and discard its contents. Returns None if there is none.

    Empty slots come first, and then the oldest READY ones. A slot is passed over if the agent holds
    it, if `is_awaited` says that its snapshot must stay, or if it is the only READY one (I4).
    """
    return next((slot for slot in writable(slots, is_awaited) if slot.claim()), None)


def writable(slots: Sequence[Slot], is_awaited: Callable[[Slot], bool]) -> list[Slot]:
    """Return the slots that `pick` would try, in its order."""
    empty = [slot for slot in slots if not slot.is_ready and not slot.held]
    ready = sorted(
        (slot for slot in slots if slot.is_ready),
        key=lambda slot: (slot.point, slot.stamp[0], slot.milestone),
    )
    overwritable = (
        [slot for slot in ready if not slot.held and not is_awaited(slot)] if len(ready) > 1 else []
    )
    return [*empty, *overwritable]
