"""The stored form of state that differs between ranks on purpose, such as a rank's own experts.

The first rank's value is stored as the logical (shared) piece, so exports and new ranks get that
value. Every other rank stores its value under the same pointer, as a per-rank piece. The recorded
piece /per_rank lists the logical pieces that a rank shares with the first rank.
`training.differences.comparison` decides what is stored in this way.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Literal

import msgspec
import numpy as np
from xxhash import xxh3_64_intdigest

from unbroken.core.errors import Damaged, LayoutMismatch
from unbroken.core.journal.records import Piece
from unbroken.core.ports import Buffer
from unbroken.state.flatten import Item, flatten

POINTER = "/per_rank"

Distrust = Literal["", "optimizer", "all"]
"""What may differ although a wrapper or mesh should keep it equal: nothing, the optimizer's state,
or the weights too.
"""


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """The content of /per_rank.

    Attributes:
        shared: An 8-byte hash of the pointer of each logical piece that this rank holds.
        trained: Names of a few weights or optimizer states that are this rank's own, if there are
            any.
        is_partitioned: The ranks divide one optimizer state among them, so after resharding this
            rank may need any part of it.
    """

    shared: bytes
    trained: tuple[str, ...] = ()
    distrust: Distrust = ""
    is_partitioned: bool = False


def record_items(
    items: Iterable[Item], trained: tuple[str, ...], distrust: Distrust, *, is_partitioned: bool
) -> list[Item]:
    """Return the piece /per_rank for a rank that stores these items."""
    hashes = np.array([_hash(item.piece) for item in items if item.piece.scope == "logical"], "<u8")
    data = msgspec.msgpack.encode(
        Record(
            shared=hashes.tobytes(),
            trained=trained,
            distrust=distrust,
            is_partitioned=is_partitioned,
        )
    )
    return flatten(data, POINTER, scope="rank", role="recorded", kind="per_rank")


def read_record(pieces: Iterable[tuple[Piece, Buffer]]) -> Record | None:
    """Return the record among a rank's pieces, or None if it has none.

    Raises Damaged if it is not valid.
    """
    data = next((data for piece, data in pieces if piece.kind == "per_rank"), None)
    try:
        return None if data is None else msgspec.msgpack.decode(data, type=Record)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Damaged(POINTER, f"is not valid: {error}") from error


def shares_with_first(own: Iterable[tuple[Piece, Buffer]]) -> Callable[[Piece], bool]:
    """Given a rank's own pieces, return a test for the logical pieces that belong to its
    state too.
    """
    record = read_record(own)
    if record is None:
        return lambda _: True
    hashes = set(np.frombuffer(record.shared, "<u8", len(record.shared) // 8).tolist())
    has_whole_optimizer = record.is_partitioned and not record.trained
    return lambda piece: (
        _hash(piece) in hashes or (has_whole_optimizer and "/optimizer/" in piece.pointer)
    )


def require_same_ranks(record: Record | None, stored_world_size: int, world_size: int) -> None:
    """Raise LayoutMismatch if another number of ranks would drop or duplicate what the ranks have
    trained separately.
    """
    if record is not None and record.trained and stored_world_size != world_size:
        text = (
            f"each of the checkpoint's {stored_world_size} ranks has trained state of its own "
            f"({', '.join(record.trained)}), which cannot be divided among {world_size}. Resume "
            f"on {stored_world_size} ranks, or give the first rank's to a new run with start_from="
        )
        raise LayoutMismatch(text, mismatched=(text,))


def _hash(piece: Piece) -> int:
    return xxh3_64_intdigest(piece.pointer.encode())
