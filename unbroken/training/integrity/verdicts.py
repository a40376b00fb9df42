"""Decide which rank computed a wrong result, by majority or by computing the result again.

The functions are pure. A digest is any hashable value that stands for a result.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from typing import Literal, NamedTuple

CLEARLY_NEARER = 4.0
"""A rank is blamed if it is more than this many times as far from the replay as the other."""


class Verdict(NamedTuple):
    """The explanation of a mismatch between two results.

    Attributes:
        kind: "transient" if `ranks` were wrong once, and "persistent" if they are still wrong.
            "undecided" if one of two ranks is at fault. "irreproducible" if healthy ranks do not
            give equal results either, so that no device is blamed.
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
    """Explain why two computations of one micro-batch differed, after ranks have repeated it.

    A rank is *steady* if all its replays are equal. The most common result of the steady ranks is
    taken to be right. For example, `first={0: "a", 1: "b"}` with replays that all give "a" is a
    transient fault of rank 1.

    Args:
        first: The results that differed, by rank. A single rank passes the result that it could not
            repeat.
        replays: Each rank's results from computing the micro-batch several more times.
        trusts_steady: The ranks are known to run the same kernels. Otherwise a steady rank with a
            different result is not blamed: autotuning, another GPU model or code that depends on
            the rank would explain the result.
    """
    steady = {rank: results[0] for rank, results in replays.items() if len(set(results)) == 1}
    # Two ranks each repeat their own result, and no third rank breaks the tie.
    if len(replays) == len(set(steady.values())) == 2:
        return Verdict("undecided" if trusts_steady else "irreproducible")
    # No rank can repeat its result, so the computation is nondeterministic.
    if not steady:
        return Verdict("irreproducible")
    expected = Counter(steady.values()).most_common(1)[0][0]
    wrong_in_replay = tuple(rank for rank in sorted(replays) if steady.get(rank) != expected)
    wrong_at_first = tuple(rank for rank, result in sorted(first.items()) if result != expected)
    # All replays agree. One wrong first result was a passing fault, but several are no single
    # device's.
    if not wrong_in_replay:
        return (
            Verdict("transient", wrong_at_first)
            if len(wrong_at_first) == 1
            else Verdict("irreproducible")
        )
    # A faulty device is the only rank that is wrong, both at first and in the replay.
    if (
        len(wrong_in_replay) > 1
        or wrong_in_replay != wrong_at_first
        or (wrong_in_replay[0] in steady and not trusts_steady)
    ):
        return Verdict("irreproducible")
    # One odd result among several is also what a kernel with a rare race gives. A device is only
    # evicted if it keeps failing.
    return Verdict(
        "transient" if expected in replays[wrong_in_replay[0]] else "persistent", wrong_in_replay
    )


def farther_from(replayed: Sequence[float], values: Mapping[int, Sequence[float]]) -> int | None:
    """Return the one of two ranks whose `values` are clearly farther from `replayed`, or None.

    The healthy rank need not equal the replay, because it has applied the faulty rank's wrong
    gradients since the fault.
    """

    def distance(rank: int) -> float:
        total = sum(abs(own - right) for own, right in zip(values[rank], replayed, strict=True))
        return math.inf if math.isnan(total) else total

    near, far = sorted(values, key=distance)
    return far if distance(far) > CLEARLY_NEARER * distance(near) else None
