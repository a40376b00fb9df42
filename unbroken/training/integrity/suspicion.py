"""Tell a faulty device from a nondeterministic kernel, by the ranks on which an operator has given
two results.

No I/O.

A nondeterministic kernel differs on all ranks that run it, so a rank is named only when chance
cannot explain its share of the mismatches. Until then every step is checked. A wrong answer to a
product whose result is known needs no further evidence.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from msgspec import Struct

from unbroken.core.limits import MAX_CHECKS_BACK, MAX_DOUBT_STEPS

QUIET_STEPS = 32
"""After a mismatch, every step is checked until this many have passed."""

MAX_CHANCE = 1e-5
MAX_PER_STEP = 3
"""The layers of one step share their shapes and so their kernels.

Their mismatches are not independent evidence.
"""

MAX_UNEXPLAINED = 64
_SURE_MISMATCHES = 5
"""Checks that should find this many mismatches find none in less than 1% of the cases."""


class RankCheck(Struct, frozen=True, array_like=True):
    """One rank's checked step: the mismatches of each operator that it ran, and its
    wrong answers.
    """

    mismatches: dict[str, int]
    wrong_answers: int = 0


class Finding(NamedTuple):
    """Wrong results since `first_step`.

    The fault may have passed some checks, so only the one `checks_back` before it is trusted.
    """

    reason: str
    ranks: tuple[int, ...]
    first_step: int
    checks_back: int


class Suspicion(Struct):
    """The evidence so far. It outlives restarts, so that a rare fault adds up.

    Attributes:
        counts: The mismatches by operator and rank.
        counted: The steps and ranks in `counts`, by operator. A replay meets the same shapes and so
            the same kernels, which makes it no new evidence.
        nondeterministic: The operators that are no longer recomputed.
        passed: The operators that have passed a check on all ranks.
        first_step, until: The steps of the open doubt, or 0. It has had `num_mismatches`.
        has_rolled_back: Whether `counts` has caused a rollback although no rank could be named.
    """

    counts: dict[str, dict[int, int]] = {}
    counted: dict[str, set[tuple[int, int]]] = {}
    nondeterministic: set[str] = set()
    passed: set[str] = set()
    first_step: int = 0
    until: int = 0
    num_mismatches: int = 0
    has_rolled_back: bool = False

    def add(
        self, step: int, ranks: Sequence[RankCheck], *, is_last: bool = False
    ) -> Finding | None:
        """Take in a checked step.

        Returns a finding if a rank can be named, or if a doubt ends unexplained.
        """
        wrong = wrong_ranks(ranks)
        if wrong:
            self._doubt(step, max(ranks[rank].wrong_answers for rank in wrong))
            return self._close(step, WRONG_ANSWER, wrong)
        for name in sorted(
            {name for rank in ranks for name in rank.mismatches} - self.nondeterministic
        ):
            found = {
                rank: check.mismatches[name]
                for rank, check in enumerate(ranks)
                if name in check.mismatches
            }
            if named := self._count(step, name, found):
                return self._close(step, f"{name} keeps giving two results for one input", named)
        if not self.counts:
            self.first_step = self.until = self.num_mismatches = 0
        if self.first_step and (is_last or step >= self.until):
            return self._close(step, f"{', '.join(self.counts)} gave two results for one input", ())
        return None

    def _count(self, step: int, name: str, found: dict[int, int]) -> tuple[int, ...]:
        """Add one operator's mismatches by rank, and return the ranks that can now be named."""
        if not any(found.values()):
            if name not in self.counts:
                self.passed.add(name)
            return ()
        counts = self.counts.setdefault(name, {})
        counted = self.counted.setdefault(name, set())
        for rank, number in found.items():
            if number and (step, rank) not in counted:
                counted.add((step, rank))
                counts[rank] = counts.get(rank, 0) + min(number, MAX_PER_STEP)
        total = sum(counts.values())
        if len(counts) > max(1, len(found) / 2) or total > MAX_UNEXPLAINED:
            self.nondeterministic.add(name)
            del self.counts[name]
            del self.counted[name]
            return ()
        self._doubt(step, max(found.values()))
        num_peers = len(found)
        if num_peers == 1 and name in self.passed:  # its own past stands in for a peer
            num_peers = 2
        return tuple(
            rank
            for rank, own in sorted(counts.items())
            if own > MAX_PER_STEP and _chance(own, total, num_peers) < MAX_CHANCE
        )

    def _doubt(self, step: int, num_mismatches: int) -> None:
        self.first_step = min(self.first_step or step, step)
        self.until = min(step + QUIET_STEPS, self.first_step + MAX_DOUBT_STEPS)
        self.num_mismatches += num_mismatches

    def _close(self, step: int, reason: str, ranks: tuple[int, ...]) -> Finding:
        per_check = self.num_mismatches / max(1, step - self.first_step + 1)
        finding = Finding(
            reason,
            ranks,
            self.first_step,
            min(math.ceil(_SURE_MISMATCHES / per_check), MAX_CHECKS_BACK),
        )
        self.first_step = self.num_mismatches = 0
        self.until = step  # the replay of an unexplained doubt is checked in full
        if ranks:
            self.counts = {}
            self.counted = {}
            self.until = 0
            self.has_rolled_back = False
        return finding


WRONG_ANSWER = "a matrix product with a known result was wrong"


def wrong_ranks(ranks: Sequence[RankCheck]) -> tuple[int, ...]:
    """Return the ranks with a wrong answer.

    If most of several have one, the cause is in the software.
    """
    wrong = tuple(rank for rank, check in enumerate(ranks) if check.wrong_answers)
    return wrong if len(wrong) <= max(1, len(ranks) / 2) else ()


def _chance(own: int, total: int, num_peers: int) -> float:
    """Return a bound on the chance that any of several equal ranks has at least `own` of `total`
    mismatches.
    """
    return math.comb(total, own) * float(num_peers) ** (1 - own)
