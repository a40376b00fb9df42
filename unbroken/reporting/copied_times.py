"""Recover when the generations of a copied run really trained, for `timeline` and the ledger.

A journal has only monotonic times. The *offset* that turns them into Unix time normally comes from
the log entry that opens the generation. But `copy_to`, `replicate` and a download write each entry
anew, so a Monday's training that is copied on Friday would be dated Friday. The offset of a copied
generation therefore comes from what is copied unchanged: the time in a commit, the time of the
run's creation, or else the generations around it.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections.abc import Iterable

from unbroken.compat.python import parse_time
from unbroken.core.journal.events import CLOSED, CONTINUED, RECOVERY, ROLLBACK, START
from unbroken.core.journal.records import CommitEntry
from unbroken.reporting.attempt import Attempt
from unbroken.store import paths
from unbroken.store.repository import Repository

_SAME_LAUNCH_S = 1.0
"""Workers compute their launcher's start from its age, so their values differ a little."""


def own_offset_s(repository: Repository, attempt: Attempt, first: CommitEntry) -> float | None:
    """Return the offset that a generation's own records give, or None if none has a date.

    A commit follows its step by the time of the write, so the smallest offset is the best. `first`
    is a commit that may have been pruned since.
    """
    offsets_s: list[float] = []
    estimates_s: list[float] = []
    for commit in (first, *repository.log.state.commits):
        if commit.generation == attempt.generation.number and commit.time:
            is_estimate = bool(attempt.steps) and commit.step < attempt.steps[0]
            offset_s = parse_time(commit.time).timestamp() - _step_end_s(attempt, commit.step)
            (estimates_s if is_estimate else offsets_s).append(offset_s)
    if attempt.generation.number == 0 and repository.lineage == paths.MAIN:
        offsets_s.append(parse_time(repository.facts.created).timestamp() - attempt.begin_s)
    return min(offsets_s or estimates_s, default=None)


def place_copied(attempts: Iterable[Attempt], until_s: float = math.inf) -> None:
    """Set `offset_s` of each copied generation. `attempts` are consecutive, oldest first.

    A generation without a date is placed next to the rest of its launch, or else the launch before
    it. Each ends before the next begins and before the Unix time `until_s`, so that no time is cut
    off if the clocks of two sites differ.
    """
    groups = _by_clock([attempt for attempt in attempts if attempt.begin_s])
    offsets_s = [min(_dates(group), default=None) for group in groups]
    gaps_s = [_gap_s(before[-1], after[0]) for before, after in itertools.pairwise(groups)]
    # Backwards: an undated group ends where the next group of its launch begins.
    for index in reversed(range(len(gaps_s))):
        later_s = offsets_s[index + 1]
        is_one_launch = _is_restart(groups[index][-1], groups[index + 1][0])
        if offsets_s[index] is None and later_s is not None and is_one_launch:
            offsets_s[index] = later_s + gaps_s[index]
    # Forwards: any other begins where the one before it ends. The first ends when it was copied.
    placed_s: list[float] = []
    for index, offset_s in enumerate(offsets_s):
        if offset_s is not None:
            placed_s.append(offset_s)
        elif index:
            placed_s.append(placed_s[-1] - gaps_s[index - 1])
        else:
            placed_s.append(groups[0][0].copied_s - _end_s(groups[0][-1]))
    # Backwards again: `latest_s` is the highest offset at which a group ends before the next.
    latest_s = until_s - _end_s(groups[-1][-1]) if groups else math.inf
    for index in reversed(range(len(groups))):
        for attempt in groups[index]:
            if attempt.copied_s:
                attempt.offset_s = min(placed_s[index], latest_s)
        latest_s = groups[index][0].offset_s + gaps_s[index - 1] if index else math.inf


def is_site_change(before: Attempt, after: Attempt) -> bool:
    """Return True if `after` follows a failover, or its launch has downloaded `before`."""
    if after.follows_failover:
        return True
    launched_s = _launched_s(after) + after.offset_s
    is_new_launch = not _is_restart(before, after) or launched_s > _end_s(before) + before.offset_s
    return is_new_launch and not after.copied_s and before.copied_s >= launched_s - _SAME_LAUNCH_S


def _dates(group: list[Attempt]) -> list[float]:
    offsets_s = (one.own_offset_s if one.copied_s else one.offset_s for one in group)
    return [offset_s for offset_s in offsets_s if offset_s is not None]


def _by_clock(attempts: list[Attempt]) -> list[list[Attempt]]:
    """Group the generations of one launch on one host, whose monotonic times are comparable."""
    groups: list[list[Attempt]] = []
    for attempt in attempts:
        if groups and _shares_clock(groups[-1], attempt):
            groups[-1].append(attempt)
        else:
            groups.append([attempt])
    return groups


def _shares_clock(group: list[Attempt], attempt: Attempt) -> bool:
    if not _is_restart(group[-1], attempt) or attempt.begin_s < _end_s(group[-1]):
        return False
    earlier_s, launched_s = (one.number(START, "launched_s") for one in (group[0], attempt))
    if earlier_s is None or launched_s is None:
        return CONTINUED.name not in attempt.events  # rank 0 may have moved to another host
    return abs(launched_s - earlier_s) < _SAME_LAUNCH_S


def _is_restart(before: Attempt, after: Attempt) -> bool:
    return not after.follows_failover and bool(
        after.number(START, "attempt")
        or after.events.keys() & {RECOVERY.name, CONTINUED.name}
        or ROLLBACK.name in before.events
    )


def _gap_s(before: Attempt, after: Attempt) -> float:
    """Return by how much the offset of `before` exceeds the offset of `after` if they adjoin.

    That is -70 if `before` ends at 100 on its monotonic clock, and `after` starts at 30 on its own.
    """
    if not _is_restart(before, after):
        return _launched_s(after) - _end_s(before)
    started_s = None if CONTINUED.name in after.events else after.number(START, "process")
    return (started_s or after.begin_s) - _end_s(before)


def _launched_s(attempt: Attempt) -> float:
    moments_s = (attempt.number(START, name) for name in ("launched_s", "process"))
    return next((at_s for at_s in moments_s if at_s is not None), attempt.begin_s)


def _end_s(attempt: Attempt) -> float:
    last_s = attempt.ends_s[-1] if _has_own_step(attempt, attempt.last_step) else attempt.begin_s
    return attempt.number(CLOSED, "end") or last_s


def _has_own_step(attempt: Attempt, step: int) -> bool:
    """Return True if this generation has computed `step` itself.

    A continued generation repeats steps from its predecessor's journal, with their times.
    """
    repeated = attempt.number(CONTINUED, "steps") or 0
    return bool(attempt.steps) and step > attempt.generation.base_step + repeated


def _step_end_s(attempt: Attempt, step: int) -> float:
    """Return when a step ended. Steps before those that `attempt` holds are interpolated."""
    if not _has_own_step(attempt, step):
        return attempt.begin_s
    if index := bisect.bisect_right(attempt.steps, step):
        return attempt.ends_s[index - 1]
    base = attempt.generation.base_step
    share = (step - base) / (attempt.steps[0] - base)
    return attempt.begin_s + share * (attempt.ends_s[0] - attempt.begin_s)
