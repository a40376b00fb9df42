"""Convert between a manifest's flat table of chunks and linked delta chains.

A *delta* stores a chunk as its difference from a *base*, the same range in the previous checkpoint.
If step 10 is stored in full and steps 20 and 30 as deltas, a chunk of step 30 has the chain 30, 20,
10. Deltas are chained because those against the last full checkpoint would grow with the distance.

A manifest lists every chunk of a chain, so it alone determines which packs a checkpoint needs. A
chunk refers to its base by a lower number in the same table, which rules out cycles.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from unbroken.core.journal.records import ChunkRef


class Located(NamedTuple):
    """A chunk linked to its delta base. `ref.base` is unused here."""

    ref: ChunkRef
    base: Located | None = None

    def chain(self) -> Iterator[Located]:
        """Yield this chunk, then its delta base, and so on."""
        at: Located | None = self
        while at is not None:
            yield at
            at = at.base

    @property
    def depth(self) -> int:
        """The number of bases that must be read first."""
        return sum(1 for _ in self.chain()) - 1

    @property
    def packs(self) -> set[str]:
        """The packs needed to read it."""
        return {one.ref.pack for one in self.chain()}


def locate(chunks: Sequence[ChunkRef]) -> tuple[Located, ...]:
    """A manifest's table, each chunk with its chain."""
    found: list[Located] = []
    for ref in chunks:
        found.append(Located(ref, None if ref.base is UNSET else found[ref.base]))
    return tuple(found)


def tabulate(chunks: Iterable[Located]) -> tuple[tuple[ChunkRef, ...], int]:
    """Build a manifest's table: chunks needed only as bases, then `chunks`.

    Also return the index at which `chunks` start.
    """
    wanted = list(chunks)
    numbers: dict[tuple[str, int], int] = {}
    table: list[ChunkRef] = []

    def put(one: Located) -> None:
        base = UNSET if one.base is None else numbers[_place(one.base)]
        numbers[_place(one)] = len(table)
        table.append(replace(one.ref, base=base))

    for one in wanted:
        for below in reversed([*one.chain()][1:]):
            if _place(below) not in numbers:
                put(below)
    first = len(table)
    for one in wanted:
        put(one)
    return tuple(table), first


def _place(one: Located) -> tuple[str, int]:
    return one.ref.pack, one.ref.offset
