"""The generation and step of each rank, as ranges of consecutive ranks.

It shows whether the ranks' snapshots form a cut, and names the ranks that differ if they do not.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct

from unbroken.core.protocol.rank_ranges import ranges_of


class ClockEntry(Struct):
    """One entry of a vector clock.

    The ranks from `first_rank` to `last_rank` are at this generation and step.
    """

    first_rank: int
    last_rank: int
    generation: int
    step: int

    @property
    def ranks(self) -> str:
        return (
            f"rank {self.first_rank}"
            if self.first_rank == self.last_rank
            else f"ranks {self.first_rank}-{self.last_rank}"
        )


def newest_positions(ranks_at: Mapping[tuple[int, int], set[int]]) -> list[ClockEntry]:
    """Return the newest position of each rank as runs, given the ranks that have each (generation,
    step).
    """
    entries: list[ClockEntry] = []
    seen: set[int] = set()
    for position in sorted(ranks_at, reverse=True):
        entries += [
            ClockEntry(ranks[0], ranks[-1], *position)
            for ranks in ranges_of(ranks_at[position] - seen)
        ]
        seen |= ranks_at[position]
    return sorted(entries, key=lambda entry: entry.first_rank)


def why_mixed(clock: Sequence[ClockEntry], limit: int = 8) -> str:
    """Name the ranks and their positions if they are not all at the same one (I5).

    Otherwise return "".
    """
    if len({(entry.generation, entry.step) for entry in clock}) <= 1:
        return ""
    named = [
        f"{entry.ranks} at step {entry.step} of generation {entry.generation}"
        for entry in clock[:limit]
    ]
    return ", ".join(named) + (", ..." if len(clock) > limit else "")
