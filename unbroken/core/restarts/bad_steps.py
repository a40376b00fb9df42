"""Decide which steps a run leaves out because a restart cannot get past them.

For example, a corrupt sample makes step 40 raise the same error in two generations. These are pure
functions of what earlier attempts have recorded (`training/bad_steps.py`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

from msgspec import Struct

from unbroken.core.restarts.failures import CauseKind, fingerprint

SKIPPABLE: tuple[CauseKind, ...] = ("script", "data", "host_memory", "device_memory")
"""The kinds of error that a step's data can cause."""

MAX_IN_A_ROW = 3
"""After so many consecutive steps, the fault is taken to be the script's and not the data's."""

MAX_RANKS = 8
"""At most this many ranks keep their batches of a skipped step."""


class StepError(Struct, frozen=True, kw_only=True):
    """An exception that a rank has raised in a step."""

    step: int
    generation: int
    rank: int
    error: str


class Skip(Struct, frozen=True, kw_only=True):
    """The decision to leave out steps `first` to `last`.

    Attributes:
        ranks: The ranks whose batches are suspected.
        is_spike: The rule for loss spikes has asked for it, so it does not count against
            `skip_bad_steps`.
    """

    first: int
    last: int
    reason: str
    ranks: tuple[int, ...] = ()
    is_spike: bool = False


def repeated(errors: Iterable[StepError], skips: Sequence[Skip]) -> Skip | None:
    """Return a skip for the first step that has failed in the same way in two generations, and is
    not skipped yet.
    """
    alike: defaultdict[tuple[int, str], list[StepError]] = defaultdict(list)
    for one in errors:
        alike[one.step, fingerprint(one.error)].append(one)
    for (step, _), found in sorted(alike.items()):
        if len({one.generation for one in found}) > 1 and covering(skips, step) is None:
            ranks = sorted({one.rank for one in found})[:MAX_RANKS]
            return Skip(
                first=step,
                last=step,
                reason=f"rank {found[-1].rank} failed twice with {found[-1].error}",
                ranks=tuple(ranks),
            )
    return None


def covering(skips: Iterable[Skip], step: int) -> Skip | None:
    """Return the decision that leaves out this step, if there is one."""
    return next((skip for skip in skips if skip.first <= step <= skip.last), None)


def num_before(skips: Iterable[Skip], step: int) -> int:
    """Count the skips that directly precede `step`: 2 for step 7 if steps 5 and 6 have one each."""
    firsts, count = {skip.last: skip.first for skip in skips}, 0
    while step - 1 in firsts:
        step, count = firsts[step - 1], count + 1
    return count


def refusal(skips: Sequence[Skip], step: int, limit: int) -> str:
    """Return why `skip_bad_steps=limit` does not allow to skip this step too, or ""."""
    counted = [skip for skip in skips if not skip.is_spike]
    if not limit:
        return (
            "UNBROKEN_SKIP_BAD_STEPS=N (in a script: skip_bad_steps=N) would leave out up to N "
            "such steps"
        )
    if len(counted) >= limit:
        return f"skip_bad_steps={limit} is used up"
    if num_before(counted, step) >= MAX_IN_A_ROW:
        return (
            f"the {MAX_IN_A_ROW} steps before it were skipped too, so the cause is probably not "
            "in the data"
        )
    return ""
