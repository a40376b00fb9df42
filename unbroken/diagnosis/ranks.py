"""Name any number of ranks in a few words."""

from __future__ import annotations

from collections.abc import Collection

from unbroken.core.protocol.rank_ranges import ranges_of

MAX_RUNS = 4


def name_ranks(ranks: Collection[int]) -> str:
    """Return "rank 1", "ranks 0 and 2" or "ranks 0 to 6, 8 and 990 more"."""
    runs = ranges_of(ranks)
    words: list[str] = []
    for run in runs[:MAX_RUNS]:
        words += [f"{run[0]} to {run[-1]}"] if len(run) > 2 else map(str, run)
    if unnamed := sum(map(len, runs[MAX_RUNS:])):
        words.append(f"{unnamed:,} more")
    listed = " and ".join(filter(None, [", ".join(words[:-1]), words[-1]]))
    return f"rank {listed}" if len(ranks) == 1 else f"ranks {listed}"


def subject(ranks: Collection[int], singular: str, plural: str) -> str:
    """Begin a sentence with the ranks and the form of the verb that fits."""
    return f"{name_ranks(ranks).capitalize()} {singular if len(ranks) == 1 else plural}"
