"""Sets of ranks as ranges, so that a message about a large job stays short."""

from __future__ import annotations

from collections.abc import Iterable

MAX_RANGES_NAMED = 16


def ranges_of(ranks: Iterable[int]) -> list[range]:
    """Merge distinct ranks into ascending ranges."""
    ordered = sorted(ranks)
    if not ordered:
        return []
    if ordered[-1] - ordered[0] + 1 == len(ordered):
        return [range(ordered[0], ordered[-1] + 1)]
    found = []
    first = last = ordered[0]
    for rank in ordered[1:]:
        if rank != last + 1:
            found.append(range(first, last + 1))
            first = rank
        last = rank
    return [*found, range(first, last + 1)]


def name_ranks(ranks: Iterable[int]) -> str:
    """Return a text such as "0-7, 9, 10". Ranks beyond the first few ranges are only counted."""
    ranges = ranges_of(ranks)
    names: list[str] = []
    for one in ranges[:MAX_RANGES_NAMED]:
        if len(one) > 2:
            names.append(f"{one[0]}-{one[-1]}")
        else:
            names.extend(map(str, one))
    if num_more := sum(map(len, ranges[MAX_RANGES_NAMED:])):
        return f"{', '.join(names)} and {num_more} more"
    return ", ".join(names)
