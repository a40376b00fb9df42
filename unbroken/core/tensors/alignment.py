"""Place pieces one after another in a buffer."""

from __future__ import annotations

from collections.abc import Sequence

from unbroken.core.limits import SMALL_PIECE_BYTES

ALIGN_BYTES = 4096
_LINE_BYTES = 64


def places(sizes: Sequence[int]) -> list[int]:
    """Return the byte offset of each item, followed by the end of the last.

    Items are aligned to 64 bytes, and large ones to 4096 so that direct I/O can write them without
    a copy.
    """
    starts, end = [0] * len(sizes), 0
    for number, size in enumerate(sizes):
        starts[number] = end + -end % (ALIGN_BYTES if size > SMALL_PIECE_BYTES else _LINE_BYTES)
        end = starts[number] + size
    return [*starts, end]
