"""A rank's newest step record, in a memory file that outlives the rank. It never reaches storage.

    header    the lengths and checksums of the two parts
    outline   what rarely changes, and is written only then
    step      a `StepPart`

One record is enough. By the time a rank overwrites it, all ranks have applied the next update,
which makes the old record useless.
"""

from __future__ import annotations

import os
import struct
from typing import NamedTuple

import msgspec
from msgspec import Raw, Struct

from unbroken.core.host.os import memory_file
from unbroken.core.journal.step_point import StepPoint
from unbroken.snapshot.slots import checksum

MAX_RECORD_BYTES = 15 << 20
"""A record must fit one request to another node."""

_HEADER = struct.Struct("<Q16sQ16s")


class StepPart(Struct, frozen=True, array_like=True):
    """The part of a step record that a rank writes anew at each boundary, or with `early`, before
    an evaluation.

    Attributes:
        likeness: Equal on ranks whose large state has the same layout and the same sampled values.
        refusal: Why this boundary cannot be rescued, or "".
        pieces: The encoded pieces. Only ranks decode them.
    """

    generation: int
    step: int
    milestone: bool = False
    likeness: bytes = b""
    refusal: str = ""
    pieces: Raw = Raw(msgspec.msgpack.encode([]))
    early: bool = False

    @property
    def point(self) -> StepPoint:
        return StepPoint.of(self.step, early=self.early)


class Record(NamedTuple):
    """The two encoded parts of a step record."""

    outline: bytes
    step: bytes

    def step_part(self) -> StepPart:
        return msgspec.msgpack.decode(self.step, type=StepPart)


class RecordFile:
    """The memory file with one rank's newest step record.

    Owns `fd`. One process writes, and any may read.
    """

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self._outline = b""
        self._outline_checksum = checksum(b"")

    @classmethod
    def create(cls, rank: int) -> RecordFile:
        """Create an empty file. It takes memory only for what is written."""
        return cls(
            memory_file(f"unbroken-record-{rank}", _HEADER.size + MAX_RECORD_BYTES, fill=False)
        )

    def write(self, record: Record) -> None:
        """Replace the record. Raises ValueError if it is too large."""
        size_bytes = len(record.outline) + len(record.step)
        if size_bytes > MAX_RECORD_BYTES:
            raise ValueError(
                f"the step record has {size_bytes} bytes, and at most {MAX_RECORD_BYTES} are kept"
            )
        if record.outline is not self._outline:
            os.pwrite(self.fd, record.outline, _HEADER.size)
            self._outline_checksum = checksum(record.outline)
            self._outline = record.outline
        os.pwrite(self.fd, record.step, _HEADER.size + len(record.outline))
        os.pwrite(
            self.fd,
            _HEADER.pack(
                len(record.outline), self._outline_checksum, len(record.step), checksum(record.step)
            ),
            0,
        )

    def read(self) -> Record | None:
        """Return the record, or None if there is none or its writer was interrupted."""
        outline_bytes, outline_checksum, step_bytes, step_checksum = _HEADER.unpack(
            os.pread(self.fd, _HEADER.size, 0)
        )
        if not step_bytes or outline_bytes + step_bytes > MAX_RECORD_BYTES:
            return None
        outline = os.pread(self.fd, outline_bytes, _HEADER.size)
        step = os.pread(self.fd, step_bytes, _HEADER.size + outline_bytes)
        if (checksum(outline), checksum(step)) != (outline_checksum, step_checksum):
            return None
        return Record(outline, step)

    def clear(self) -> None:
        """Withdraw the record."""
        os.pwrite(self.fd, bytes(_HEADER.size), 0)

    def close(self) -> None:
        os.close(self.fd)
