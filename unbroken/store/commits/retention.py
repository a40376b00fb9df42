"""Retention: pure functions that decide which checkpoints to keep, and why.

A checkpoint is kept if any rule keeps it. Hours are counted over existing checkpoints and not by
the current time, so a run paused for a week loses nothing and the same log always gives the same
result.

    keep=3                      the newest 3
    keep_every="1000 steps"     the first one at or after each multiple of 1000 steps; once kept, it
                                stays
    keep_hours=24               the newest one of each of the newest 24 hours (UTC) in which there
                                is one
    keep_best="val_loss"        the best by a logged metric; "accuracy max 3": the 3 with the
                                largest
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Container, Mapping, Sequence
from datetime import timezone
from typing import Any, NamedTuple

from msgspec.structs import replace

from unbroken.compat.python import parse_time
from unbroken.core.codec.metrics import check_name
from unbroken.core.journal.records import Best, CommitEntry, Keep, LogState
from unbroken.core.limits import KEEP_NEWEST
from unbroken.core.options.intervals import to_steps
from unbroken.core.options.settings import whole
from unbroken.store.logs.log import Key, is_exact, key_of, reach, visible

Values = Mapping[Key, float | None]
"""A metric's value at each checkpoint.

A missing key means that it was not logged. None means unknown, and keeps the checkpoint.
"""

Why = dict[Key, list[str]]

_BEST = re.compile(r"(.+?)(?:\s+((?i:min|max)))?(?:\s+(\d{1,9}))?")


class Verdict(NamedTuple):
    """Whether a commit is kept, and why."""

    commit: CommitEntry
    stays: bool
    reasons: tuple[str, ...]


def judge(
    state: LogState, keep: Keep, values: Values, spared: Mapping[Key, str]
) -> tuple[Verdict, ...]:
    """Decide which commits to keep, in step order.

    `values` has the metric of `keep.best` by commit. `spared` maps the commits that must stay in
    any case to the reason. Commits from before a fresh start stay until the user removes them.
    """
    seen = visible(state, lossy=True)
    why: Why = {key_of(commit): [] for commit in state.commits}
    for rule in (_newest, _milestones, _every, _hourly, _reach_back, _exact):
        rule(seen, keep, why)
    _best(seen, keep, values, why)
    for key, reason in spared.items():
        why.setdefault(key, []).append(reason)
    limits, usable = reach(state), {key_of(commit) for commit in seen}
    condemned = {key_of(entry) for entry in state.condemned}
    found = []
    for commit in sorted(state.commits, key=key_of):
        key = key_of(commit)
        if commit.generation not in limits:
            found.append(Verdict(commit, True, ("a history from before a fresh start",)))
        elif why[key]:
            found.append(Verdict(commit, True, tuple(why[key])))
        else:
            why_not = (
                "no rule keeps it"
                if key in usable
                else "damaged"
                if key in condemned
                else "the run resumed from an earlier step"
            )
            found.append(Verdict(commit, False, (why_not,)))
    return tuple(found)


def without_milestones(state: LogState, keys: Container[Key]) -> LogState:
    """Return the state in which these milestones count as ordinary checkpoints."""
    commits = (
        replace(one, milestone=False) if key_of(one) in keys else one for one in state.commits
    )
    return replace(state, commits=tuple(commits))


def _newest(seen: Sequence[CommitEntry], keep: Keep, why: Why) -> None:
    for commit in seen[-keep.newest :]:
        why[key_of(commit)].append(
            "the newest" if keep.newest == 1 else f"among the newest {keep.newest}"
        )


def _exact(seen: Sequence[CommitEntry], keep: Keep, why: Why) -> None:
    """Keep the newest exact checkpoint, which resuming needs, even if quantised ones are newer."""
    newest = next((commit for commit in reversed(seen) if is_exact(commit)), None)
    if newest is not None and not why[key_of(newest)]:
        why[key_of(newest)].append("the newest exact one")


def _milestones(seen: Sequence[CommitEntry], keep: Keep, why: Why) -> None:
    for commit in seen:
        if commit.milestone:
            why[key_of(commit)].append("milestone")


def _every(seen: Sequence[CommitEntry], keep: Keep, why: Why) -> None:
    if keep.every_steps is None:
        return
    before = 0
    for commit in seen:
        multiple = commit.step // keep.every_steps
        if multiple > before:
            why[key_of(commit)].append(f"the first from step {multiple * keep.every_steps} on")
            before = multiple


def _hourly(seen: Sequence[CommitEntry], keep: Keep, why: Why) -> None:
    """Keep one commit per hour, going back in step order, which does not depend on clocks.

    Commits without a time are skipped.
    """
    hours: set[str] = set()
    for commit in reversed(seen):
        hour = _hour(commit.time)
        if len(hours) < keep.hours and hour and hour not in hours:
            hours.add(hour)
            why[key_of(commit)].append(f"the newest of the hour {hour}")


def _hour(time: str) -> str:
    """Return the hour of a timestamp, such as 2026-01-31T13Z, or "" if it is invalid."""
    try:
        at = parse_time(time)
        return f"{at if at.tzinfo is None else at.astimezone(timezone.utc):%Y-%m-%dT%HZ}"
    except (ValueError, OverflowError):
        return ""


def _best(seen: Sequence[CommitEntry], keep: Keep, values: Values, why: Why) -> None:
    """Keep the best by the metric. The older wins a tie, and non-finite values never win."""
    if keep.best is None:
        return
    best, known = keep.best, []
    for commit in seen:
        value = values.get(key_of(commit), math.nan)
        if value is None:
            why[key_of(commit)].append(f"its {best.metric} cannot be read from the journal")
        elif math.isfinite(value):
            known.append((-value if best.largest else value, commit.step, commit))
    for place, (_, _, commit) in enumerate(sorted(known, key=lambda one: one[:2])[: best.num], 1):
        name = "the best" if best.num == 1 else f"number {place} of the best {best.num}"
        why[key_of(commit)].append(f"{name} by {best.metric}: {values[key_of(commit)]:g}")


def _reach_back(seen: Sequence[CommitEntry], keep: Keep, why: Why) -> None:
    """Keep an exact checkpoint at least `keep.reach_back` steps old, for a rollback.

    With `reach_back=250` and checkpoints at 100, 200, ..., 500, that is step 200.
    """
    if keep.reach_back:
        exact = [commit for commit in seen if is_exact(commit)]
        old = [commit for commit in exact if commit.step <= seen[-1].step - keep.reach_back]
        # The next one stays too. Otherwise none would get old enough to take over, and a rollback
        # would go to the start of the run.
        for commit in exact[max(0, len(old) - 1) : len(old) + 1]:
            why[key_of(commit)].append(f"rolling back {keep.reach_back} steps may need it")


# Parsing and describing the user's options


def newest(value: Any) -> int:
    """Validate `keep`."""
    return whole(value)


def hours(value: Any) -> int:
    """Validate `keep_hours`."""
    return whole(value, at_most=24 * 366 * 100, what=" hours")


def best(value: Any) -> Best:
    """Parse `keep_best`: a metric's name, then optionally "min" (the default) or "max", then a
    count.
    """
    match = _BEST.fullmatch(value.strip()) if isinstance(value, str) else None
    if match is None or match[1] in ("min", "max") or (match[3] is not None and int(match[3]) < 1):
        raise ValueError(
            'give the name of a logged metric, then "min" or "max", then how many, such as '
            '"val_loss" or "accuracy max 3"'
        )
    metric, direction = match[1], match[2] or "min"
    if direction.istitle() and metric[0].isupper():  # "Error Max" is a name in title case
        metric, direction = match.string[: match.end(2)], "min"
    check_name(metric)
    return Best(metric=metric, largest=direction.lower() == "max", num=int(match[3] or 1))


CHECKS: Mapping[str, Callable[[Any], Any]] = {
    "keep": newest,
    "keep_every": to_steps,
    "keep_hours": hours,
    "keep_best": best,
}
"""Validators by option. Each returns the parsed value or raises ValueError with only the remedy."""


def rules(given: Mapping[str, Any]) -> Keep:
    """Build retention rules from options, ignoring None. Raises ValueError for a bad option."""
    found: dict[str, Any] = {}
    for name, value in given.items():
        if value is None:
            continue
        try:
            found[name] = CHECKS[name](value)
        except ValueError as error:
            raise ValueError(f"{name}={value!r}: {error}") from None
    return Keep(
        newest=found.get("keep", KEEP_NEWEST),
        every_steps=found.get("keep_every"),
        hours=found.get("keep_hours", 0),
        best=found.get("keep_best"),
    )


def describe_retention(keep: Keep) -> str:
    """The rules as text."""
    parts = [f"the newest {keep.newest}", "milestones"]
    parts += [f"one every {keep.every_steps} steps"] if keep.every_steps else []
    parts += [f"one per hour for {keep.hours} hours"] if keep.hours else []
    if keep.best is not None:
        parts.append(
            f"the best {keep.best.num} by {keep.best.metric} "
            f"({'largest' if keep.best.largest else 'smallest'})"
        )
    parts += [f"one that is {keep.reach_back} steps older"] if keep.reach_back else []
    parts += ["hourly and daily ones while there is room"] if keep.history else []
    return ", ".join(parts)
