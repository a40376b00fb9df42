"""The generation and step of each rank, as runs of consecutive ranks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct


class ClockEntry(Struct):
    """The ranks from `first_rank` to `last_rank` are at this generation and step."""

    first_rank: int
    last_rank: int
    generation: int
    step: int

    @property
    def ranks(self) -> str:
        return f"rank {self.first_rank}" if self.first_rank == self.last_rank else f"ranks {self.first_rank}-{self.last_rank}"


def vector_clock(positions: Mapping[int, tuple[int, int]]) -> list[ClockEntry]:
    """Merge the (generation, step) of each rank into runs."""
    entries: list[ClockEntry] = []
    for rank, position in sorted(positions.items()):
        if entries and entries[-1].last_rank == rank - 1 and (entries[-1].generation, entries[-1].step) == position:
            entries[-1].last_rank = rank
        else:
            entries.append(ClockEntry(rank, rank, *position))
    return entries


def why_mixed(clock: Sequence[ClockEntry], limit: int = 8) -> str:
    """Name the ranks and their positions if they are not all at the same one (I5). Otherwise return ""."""
    if len({(entry.generation, entry.step) for entry in clock}) <= 1:
        return ""
    named = [f"{entry.ranks} at step {entry.step} of generation {entry.generation}" for entry in clock[:limit]]
    return ", ".join(named) + (", ..." if len(clock) > limit else "")
