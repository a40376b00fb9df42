"""At a resume, list how the environment and the settings differ from those of the snapshot.

A snapshot stores values such as the version of torch as pieces with the role "compared". They are
not restored. A difference may change the bits, so it is logged and journalled.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from unbroken.core.journal.records import Piece
from unbroken.state.flatten import view
from unbroken.state.training_state import Pieces
from unbroken.state.tree import Item, rebuild
from unbroken.training.collectives.exchange import Exchange

MAX_DIFFERENCES = 64
"""Limit on the differences that are logged, journalled and certified, so that they fit in one
message. The rest are counted.
"""

MAX_DIFFERENCE_CHARS = 300

_CONTAINER = object()


def environment_changes(
    exchange: Exchange, stored: Pieces, items: list[Item], of_files: Sequence[str] = ()
) -> tuple[str, ...]:
    """Return which compared values differ from the stored ones on any rank, naming the first few.

    Call on all ranks.
    """
    own = [*_own_changes(stored, items), *of_files[:MAX_DIFFERENCES]]
    merged = sorted({text for of_rank in exchange.share(own, list[str]) for text in of_rank})
    if len(merged) <= MAX_DIFFERENCES:
        return tuple(merged)
    return (*merged[:MAX_DIFFERENCES], f"and {len(merged) - MAX_DIFFERENCES} more")


def _own_changes(stored: Pieces, items: list[Item]) -> list[str]:
    live = {item.piece.pointer: item for item in items if item.piece.role == "compared"}
    saved = {pointer for pointer, (piece, _) in stored.items() if piece.role == "compared"}
    changes = []
    for pointer in sorted(saved | live.keys()):
        before = _value(*stored[pointer]) if pointer in stored else None
        now = _value(live[pointer].piece, view(live[pointer])) if pointer in live else None
        if before is _CONTAINER or now is _CONTAINER:  # its entries are pieces of their own
            continue
        # A new release of unbroken resumes to the same bits, so its version is no difference.
        if pointer == "/environment/versions/unbroken":
            continue
        if before != now:
            changes.append(_shortened(f"{pointer[1:]}: ", before, now))
    return changes


def _value(piece: Piece, data: Any) -> Any:
    if piece.kind == "container" or piece.dtype in ("py:dict", "py:list", "py:tuple"):
        return _CONTAINER
    return rebuild({piece.pointer: (piece, data)}, piece.pointer)


def _shortened(name: str, before: Any, now: Any) -> str:
    """Format both values, shortened if they are too long."""
    name = name[: MAX_DIFFERENCE_CHARS // 2]
    room = (MAX_DIFFERENCE_CHARS - len(name) - len(" -> ")) // 2
    return name + " -> ".join(
        text if len(text) <= room else text[: room - 1] + "…" for text in (f"{before}", f"{now}")
    )
