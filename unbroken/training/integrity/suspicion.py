"""Tell a faulty device from a nondeterministic kernel. This module does no I/O.

The option `verify` checks a share of the steps. A checked step runs its heavy operators twice, and
a *mismatch* is an operator that gave two results for one input. A nondeterministic kernel
mismatches on all ranks that run it, so a rank is blamed only when chance cannot explain its share
of the mismatches.

The first mismatch opens a *doubt*: a span of steps that are all checked, to collect evidence. The
doubt ends when a rank is blamed, when the operator proves nondeterministic, or when its steps have
passed. Each checked step also tests the device with matrix products whose result is known
(`known_answers`). A wrong answer there needs no further evidence.

After each checked step, `OperatorCheck` gathers a `RankCheck` from every rank, and passes them to
`Suspicion.add` on all ranks. It rolls the run back if that returns a finding.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from msgspec import Struct

from unbroken.core.limits import MAX_CHECKS_BACK, MAX_DOUBT_STEPS

WRONG_ANSWER = "a matrix product with a known result was wrong"

QUIET_STEPS = 32
"""After a mismatch, every step is checked until this many have passed."""

MAX_CHANCE = 1e-5
"""A rank is blamed if chance would give it its share of the mismatches less often than this."""

MAX_PER_STEP = 3
"""The most mismatches that count for one operator, rank and step.

The layers of one step share their shapes and so their kernels. Their mismatches are therefore not
independent evidence.
"""

MAX_UNEXPLAINED = 64
"""An operator is taken to be nondeterministic after more mismatches than this without a culprit."""

_SURE_MISMATCHES = 5
"""A rollback goes back over as many checks as would find this many mismatches on average.

The chance that a fault has passed all of those checks is exp(-5), which is below 1%.
"""


class RankCheck(Struct, frozen=True, array_like=True):
    """One rank's results of a checked step.

    Attributes:
        mismatches: The number of mismatches of each operator that the rank has run.
        wrong_answers: The number of products with a known result that were wrong.
    """

    mismatches: dict[str, int]
    wrong_answers: int = 0


class OperatorFinding(NamedTuple):
    """The outcome of a doubt: the steps since `first_step` may be wrong.

    Attributes:
        reason: What was wrong, for the user.
        ranks: The ranks at fault. Empty if no rank could be blamed.
        first_step: The step of the first mismatch.
        checks_back: How many checks before `first_step` the rollback must go. An intermittent fault
            may have passed the checks in between.
    """

    reason: str
    ranks: tuple[int, ...]
    first_step: int
    checks_back: int


class Suspicion(Struct):
    """The evidence against devices so far. It outlives restarts, so that a rare fault adds up.

    It is saved in the run's `FaultRecord`, so its fields cannot be renamed.

    Attributes:
        counts: The mismatches by operator and rank.
        counted: The (step, rank) pairs that `counts` includes, by operator. A replayed step meets
            the same shapes and so the same kernels, which makes it no new evidence.
        nondeterministic: The operators that have proved nondeterministic, and are now run once.
        passed: The operators that have passed a check on all ranks.
        first_step: The first step of the open doubt, or 0 without a doubt.
        until: Every step up to this one is checked.
        num_mismatches: The mismatches during the open doubt.
        has_rolled_back: Whether `counts` has caused a rollback although no rank could be blamed.
            `OperatorCheck` sets it, and then only warns of further findings without a rank. A
            kernel with a rare race would otherwise keep the run from advancing.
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
    ) -> OperatorFinding | None:
        """Add the results of a checked step, one for each rank.

        Returns a finding if a rank can be blamed, or if a doubt ends unexplained. `is_last` ends an
        open doubt, because training has no further step.
        """
        wrong = wrong_ranks(ranks)
        if wrong:
            self._extend_doubt(step, max(ranks[rank].wrong_answers for rank in wrong))
            return self._close_doubt(step, WRONG_ANSWER, wrong)
        for name in sorted(
            {name for rank in ranks for name in rank.mismatches} - self.nondeterministic
        ):
            by_rank = {
                rank: check.mismatches[name]
                for rank, check in enumerate(ranks)
                if name in check.mismatches
            }
            if blamed := self._count_mismatches(step, name, by_rank):
                return self._close_doubt(
                    step, f"{name} keeps giving two results for one input", blamed
                )
        # No mismatch is left to explain, as when its operator has proved nondeterministic.
        if not self.counts:
            self.first_step = self.until = self.num_mismatches = 0
        if self.first_step and (is_last or step >= self.until):
            return self._close_doubt(
                step, f"{', '.join(self.counts)} gave two results for one input", ()
            )
        return None

    def _count_mismatches(self, step: int, name: str, by_rank: dict[int, int]) -> tuple[int, ...]:
        """Add one operator's mismatches by rank, and return the ranks that can now be blamed."""
        if not any(by_rank.values()):
            if name not in self.counts:
                self.passed.add(name)
            return ()
        counts = self.counts.setdefault(name, {})
        counted = self.counted.setdefault(name, set())
        for rank, number in by_rank.items():
            if number and (step, rank) not in counted:
                counted.add((step, rank))
                counts[rank] = counts.get(rank, 0) + min(number, MAX_PER_STEP)
        total = sum(counts.values())
        # Most ranks have had a mismatch, or many mismatches have singled out no rank.
        if len(counts) > max(1, len(by_rank) / 2) or total > MAX_UNEXPLAINED:
            self.nondeterministic.add(name)
            del self.counts[name]
            del self.counted[name]
            return ()
        self._extend_doubt(step, max(by_rank.values()))
        num_peers = len(by_rank)
        # A single rank has no peer. If the operator used to pass, that past stands in for one.
        if num_peers == 1 and name in self.passed:
            num_peers = 2
        # With `own > MAX_PER_STEP`, the mismatches of a single step never blame a rank.
        return tuple(
            rank
            for rank, own in sorted(counts.items())
            if own > MAX_PER_STEP and _chance_of_share(own, total, num_peers) < MAX_CHANCE
        )

    def _extend_doubt(self, step: int, num_mismatches: int) -> None:
        """Open a doubt at this step, or prolong the open doubt."""
        self.first_step = min(self.first_step or step, step)
        self.until = min(step + QUIET_STEPS, self.first_step + MAX_DOUBT_STEPS)
        self.num_mismatches += num_mismatches

    def _close_doubt(self, step: int, reason: str, ranks: tuple[int, ...]) -> OperatorFinding:
        """End the doubt, and return its finding. `ranks` is empty if no rank is blamed."""
        # The rarer the mismatches, the more of the earlier checks may have missed the fault.
        per_check = self.num_mismatches / max(1, step - self.first_step + 1)
        finding = OperatorFinding(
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


def wrong_ranks(ranks: Sequence[RankCheck]) -> tuple[int, ...]:
    """Return the ranks that got a known product wrong.

    Returns no rank if most of several ranks did, because the cause is then in the software.
    """
    wrong = tuple(rank for rank, check in enumerate(ranks) if check.wrong_answers)
    return wrong if len(wrong) <= max(1, len(ranks) / 2) else ()


def _chance_of_share(own: int, total: int, num_peers: int) -> float:
    """Return an upper bound on the chance that any of `num_peers` equally reliable ranks has at
    least `own` of `total` mismatches.
    """
    return math.comb(total, own) * float(num_peers) ** (1 - own)
