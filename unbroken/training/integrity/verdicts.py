"""Decide which rank computed a wrong result.

The functions are pure, and digests are any hashable values.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from typing import Literal, NamedTuple

CLEARLY_NEARER = 4.0


class Verdict(NamedTuple):
    """The explanation of a mismatch.

    Attributes:
        kind: "transient": `ranks` were wrong once. "persistent": they are still wrong. "undecided":
            one of two ranks is at fault. "irreproducible": healthy ranks do not give equal results
            either, so no device is blamed.
        ranks: The ranks at fault.
    """

    kind: Literal["transient", "persistent", "undecided", "irreproducible"]
    ranks: tuple[int, ...] = ()


def outliers(digests: Mapping[int, Hashable]) -> tuple[int, ...] | None:
    """Return the ranks that disagree with a strict majority, or None if there is no majority."""
    value, count = Counter(digests.values()).most_common(1)[0]
    return (
        tuple(rank for rank, own in sorted(digests.items()) if own != value)
        if 2 * count > len(digests)
        else None
    )


def judge_replay(
    first: Mapping[int, Hashable], replays: Mapping[int, Sequence[Hashable]], *, trusts_steady: bool
) -> Verdict:
    """Explain why two computations of one unit differed.

    Args:
        first: The results that differed, by rank. A single rank passes the one that it could not
            repeat.
        replays: Each rank's results from computing the unit several more times.
        trusts_steady: The ranks are known to run the same kernels. Otherwise a rank that repeats
            its own, different result is not blamed: autotuning, another GPU model or code that
            depends on the rank would explain it.
    """
    steady = {rank: results[0] for rank, results in replays.items() if len(set(results)) == 1}
    if len(replays) == len(set(steady.values())) == 2:
        return Verdict("undecided" if trusts_steady else "irreproducible")
    if not steady:
        return Verdict("irreproducible")
    expected = Counter(steady.values()).most_common(1)[0][0]
    wrong = tuple(rank for rank in sorted(replays) if steady.get(rank) != expected)
    wrong_at_first = tuple(rank for rank, result in sorted(first.items()) if result != expected)
    if not wrong:
        return (
            Verdict("transient", wrong_at_first)
            if len(wrong_at_first) == 1
            else Verdict("irreproducible")
        )
    if len(wrong) > 1 or wrong != wrong_at_first or (wrong[0] in steady and not trusts_steady):
        return Verdict("irreproducible")
    # One odd result among several is also what a kernel with a rare race gives. A device is only
    # evicted if it keeps failing.
    return Verdict("transient" if expected in replays[wrong[0]] else "persistent", wrong)


def farther_from(replayed: Sequence[float], values: Mapping[int, Sequence[float]]) -> int | None:
    """Return the one of two ranks whose values are clearly farther from the replay's, or None.

    The healthy rank need not equal the replay, because it has applied the other's wrong gradients
    since the fault.
    """

    def distance(rank: int) -> float:
        total = sum(abs(own - right) for own, right in zip(values[rank], replayed, strict=True))
        return math.inf if math.isnan(total) else total

    near, far = sorted(values, key=distance)
    return far if distance(far) > CLEARLY_NEARER * distance(near) else None
