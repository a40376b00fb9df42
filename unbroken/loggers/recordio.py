"""Read the intact records of a tracker's files, to find the last step that it wrote.

The trackers' own readers are private and change between versions. The file formats do not.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Iterator

_BLOCK_BYTES = 1 << 15
_HEADER_BYTES = 7
_FULL = 1
_FIRST = 2
_MIDDLE = 3
_LAST = 4
_MAX_RECORD_BYTES = 64 << 20


def leveldb_records(path: str) -> Iterator[bytes]:
    """Yield the records of a LevelDB log with a 7-byte header, as wandb and SwanLab write it.

    Stops at the first torn or corrupt one.
    """
    record = b""
    with open(path, "rb") as file:
        at = len(file.read(_HEADER_BYTES))
        while True:
            left = _BLOCK_BYTES - at % _BLOCK_BYTES
            if left < _HEADER_BYTES:
                at += len(file.read(left))
            head = file.read(_HEADER_BYTES)
            if len(head) < _HEADER_BYTES:
                return
            crc, length, kind = struct.unpack("<IHB", head)
            data = file.read(length)
            at += _HEADER_BYTES + length
            if (
                len(data) < length
                or kind not in (_FULL, _FIRST, _MIDDLE, _LAST)
                or zlib.crc32(data, zlib.crc32(bytes([kind]))) != crc
            ):
                return
            record = data if kind in (_FULL, _FIRST) else record + data
            if len(record) > _MAX_RECORD_BYTES:
                return
            if kind in (_FULL, _LAST):
                yield record


def tf_records(path: str, masked_crc: Callable[[bytes], int] | None) -> Iterator[tuple[bytes, int]]:
    """Yield each record of an event file with its end offset, stopping at the first torn one.

    Only the last complete record's checksum is verified, because a crash tears only the end and the
    checksum is slow in Python. Without `masked_crc`, only its length is.
    """
    with open(path, "rb") as file:
        at, last = 0, b""
        while True:
            head = file.read(12)
            length = int.from_bytes(head[:8], "little")
            body = file.read(length + 4) if len(head) == 12 and length <= _MAX_RECORD_BYTES else b""
            is_whole = len(body) == length + 4
            if last and (
                is_whole
                or masked_crc is None
                or masked_crc(last[:-4]) == int.from_bytes(last[-4:], "little")
            ):
                yield last[:-4], at
            if not is_whole:
                return
            at, last = at + 16 + length, body
