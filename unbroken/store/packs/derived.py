"""Store half-precision copies of float32 master weights as references, and recompute them on load.

In mixed-precision training, the bfloat16 weights are often just the optimizer's float32 weights,
rounded. Such a copy is called *derived*. Copies are detected by value, not by name. Half-precision
pieces with a float32 piece of the same shape are laid out last. A rounded sample of each master
selects the candidates for a full comparison. If any bit differs, the piece is stored normally.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec import UNSET

from unbroken.core.codec.halves import MASTER, RULE_FOR, RULES, is_copy, sample, sample_of
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import Derivation, Manifest, Piece, StoredPiece
from unbroken.core.ports import Buffer
from unbroken.store.packs.parts import AnyPart

LEAST_BYTES = 256
"""A smaller copy is stored normally, because a reference would save too little."""

_MAX_TRIES = 4
"""Masters to compare in full with one copy.

Several can have the same sample if their values are constant.
"""

PieceKey = tuple[int | None, str]
"""Rank and pointer."""


class Copies:
    """Finds the float32 masters of half-precision copies.

    `late` has the pieces that may be copies, and `early` all others. Pass each early piece that
    `wants` selects to `look`, and then call `source` for each late piece.

    Costs 10 us per piece whose shape matches a copy, and 0.2 s (bfloat16) to 0.5 s per GB of
    masters.
    """

    def __init__(self, parts: Iterable[tuple[int | None, AnyPart]]) -> None:
        parts = list(parts)
        shapes = {(rank, part.piece.shape) for rank, part in parts if _is_master(part.piece)}
        self.early: list[tuple[int | None, AnyPart]] = []
        self.late: list[tuple[int | None, AnyPart]] = []
        for rank, part in parts:
            is_candidate = (
                part.piece.dtype in RULE_FOR
                and part.size_bytes >= LEAST_BYTES
                and (rank, part.piece.shape) in shapes
            )
            (self.late if is_candidate else self.early).append((rank, part))
        self._wanted = {(rank, part.piece.shape, part.piece.dtype) for rank, part in self.late}
        self._shapes = {(rank, shape) for rank, shape, _ in self._wanted}
        self._masters: dict[tuple[int | None, tuple[int, ...], str, bytes], list[AnyPart]] = {}

    def wants(self, rank: int | None, piece: Piece) -> bool:
        """Return True if others may be copies of this piece."""
        return _is_master(piece) and (rank, piece.shape) in self._shapes

    def look(self, rank: int | None, part: AnyPart, data: Buffer) -> None:
        """Remember a piece for which `wants` is True."""
        for dtype, rule in RULE_FOR.items():
            if (rank, part.piece.shape, dtype) in self._wanted:
                self._masters.setdefault(
                    (rank, part.piece.shape, dtype, sample_of(rule, data)), []
                ).append(part)

    def source(self, rank: int | None, piece: Piece, data: Buffer) -> Derivation | None:
        """Return the master that this piece is an exact copy of, or None."""
        rule = RULE_FOR[piece.dtype]
        found = self._masters.get((rank, piece.shape, piece.dtype, sample(data)), [])
        # Try first the masters whose pointer has the copy's name in it.
        name = piece.pointer.rpartition("/")[2]
        for master in sorted(found, key=lambda part: name not in part.piece.pointer.split("/"))[
            :_MAX_TRIES
        ]:
            if is_copy(rule, master.data, data):
                return Derivation(master.piece.pointer, rule)
        return None


def _is_master(piece: Piece) -> bool:
    return piece.dtype == MASTER


def by_master(pieces: Iterable[StoredPiece]) -> dict[PieceKey, list[StoredPiece]]:
    """Group the derived pieces by their master."""
    found: dict[PieceKey, list[StoredPiece]] = {}
    for stored in pieces:
        if stored.derived_from is not UNSET:
            found.setdefault((stored.rank, stored.derived_from.master), []).append(stored)
    return found


def check_derived(manifest: Manifest, path: str) -> None:
    """Raise Damaged for a derived piece that has no master, a different shape, a wrong dtype, or
    bytes of its own.
    """
    copies = by_master(manifest.pieces)
    if not copies:
        return
    masters = {
        (stored.rank, stored.piece.pointer): stored
        for stored in manifest.pieces
        if (stored.rank, stored.piece.pointer) in copies
    }
    for place, several in copies.items():
        for stored in several:
            if reason := _fault(stored, masters.get(place)):
                raise Damaged(
                    path, f"piece {stored.piece.pointer!r} is derived from {place[1]!r}, {reason}"
                )


def _fault(stored: StoredPiece, master: StoredPiece | None) -> str:
    assert stored.derived_from is not UNSET
    if stored.derived_from.rule not in RULES:
        return f"by the rule {stored.derived_from.rule[:40]!r}, which is unknown"
    if stored.extents:
        return "and has bytes of its own"
    if master is None:
        return "which is not there"
    if master.derived_from is not UNSET:
        return "which is derived itself"
    if (master.piece.dtype, stored.piece.dtype) != (MASTER, RULES[stored.derived_from.rule][0]):
        return (
            f"{stored.piece.dtype} from {master.piece.dtype} by the rule "
            f"{stored.derived_from.rule!r}"
        )
    if master.piece.shape != stored.piece.shape or master.size_bytes != 2 * stored.size_bytes:
        return f"{list(stored.piece.shape)} from {list(master.piece.shape)}"
    return ""


def require_masters(pieces: Sequence[StoredPiece], changed: Iterable[str], path: str) -> None:
    """Raises Damaged if a logical piece is a copy of one of the `changed` ones."""
    copies = by_master(stored for stored in pieces if stored.rank is None)
    for pointer in changed:
        if (None, pointer) in copies:
            raise Damaged(
                path,
                f"piece {copies[None, pointer][0].piece.pointer!r} is derived from {pointer!r}, "
                "which is a setting",
            )
