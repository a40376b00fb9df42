"""Intervals in steps or seconds, parsed from values such as "1h30m", "100 steps" or
a `timedelta`.
"""

from __future__ import annotations

import contextlib
import math
import re
from dataclasses import dataclass
from datetime import timedelta
from fractions import Fraction
from typing import Any

from unbroken.core.options.values import as_int

_MAX_LENGTH = 100
_UNITS_S = {
    name: seconds
    for seconds, names in (
        (0.001, "ms msec millisecond milliseconds"),
        (1.0, "s sec secs second seconds"),
        (60.0, "m min mins minute minutes"),
        (3600.0, "h hr hrs hour hours"),
        (86400.0, "d day days"),
        (604800.0, "w week weeks"),
    )
    for name in names.split()
}
_NUMBER = r"\d{1,18}(?:\.\d{1,18})?|\.\d{1,18}"
_TERM = re.compile(rf"({_NUMBER}) ?([a-z]+),? ?")
_CLOCK = re.compile(r"(?:(\d{1,6})(?:-| days?, ))?(\d{1,6}):([0-5]\d):([0-5]\d(?:\.\d{1,6})?)")
_STEPS = re.compile(rf"({_NUMBER}|[1-9]\d{{0,2}}(?:[,_]\d{{3}}){{1,5}})(k?)(?: ?steps?)?")


@dataclass(frozen=True, kw_only=True)
class Interval:
    """A period in steps or in seconds.

    Only `full_every` may set both; the one that elapses first counts.
    """

    steps: int | None = None
    seconds: float | None = None

    def __str__(self) -> str:
        if self.steps is None and self.seconds and self.seconds > 60 and not self.seconds % 60:
            return f"a checkpoint every {self.seconds / 60:g} min"
        if self.steps is None:
            return f"a checkpoint every {self.seconds:g} s"
        return "a checkpoint every " + ("step" if self.steps == 1 else f"{self.steps} steps")

    def due(self, step: int, since_s: float, step_s: float) -> bool:
        """Return whether a snapshot is due after `step`, given the time since the last one and the
        duration of a step.
        """
        if self.steps is not None:
            return step % self.steps == 0
        assert self.seconds is not None
        return since_s + step_s >= self.seconds


def parse_interval(
    text: str | timedelta, name: str = "lose_at_most", *, or_both: bool = False
) -> Interval:
    """Parse the option `name`, and name it in the ValueError.

    `or_both` also allows "100 steps or 6h".
    """
    try:
        return to_interval_or_both(text) if or_both else to_interval(text)
    except ValueError as error:
        raise ValueError(f"{name}={text!r}: {error}") from None


def to_seconds(value: Any) -> float:
    """Parse a duration of zero or more: "500ms", "1h30m", "7 days", "01:30:00", Slurm's
    "2-00:00:00" or a `timedelta`.

    Raises:
        ValueError: For anything else. A bare number and "1:30" are refused because their unit is
            ambiguous.
    """
    if isinstance(value, timedelta) and value >= timedelta(0):
        return value.total_seconds()
    text = _normalized(value)
    if clock := _CLOCK.fullmatch(text):
        return sum(
            float(part or 0) * _UNITS_S[unit]
            for part, unit in zip(clock.groups(), "dhms", strict=True)
        )
    terms = _TERM.findall(text)
    if terms and not _TERM.sub("", text) and all(unit in _UNITS_S for _, unit in terms):
        return sum(float(number) * _UNITS_S[unit] for number, unit in terms)
    raise ValueError('give a time with a unit, such as "30s", "1h30m" or "7d"')


def to_seconds_or_number(value: Any) -> float:
    """Like `to_seconds`, for a flag or option whose bare number means seconds, such as 30."""
    with contextlib.suppress(TypeError, ValueError, OverflowError):
        if not isinstance(value, bool) and 0 <= (seconds := float(value)) < math.inf:
            return seconds
    try:
        return to_seconds(value)
    except ValueError:
        raise ValueError("give a number of seconds, 0 or more") from None


def to_steps(value: Any) -> int:
    """Parse a positive step count: 100, "100", "10,000 steps" or "10k steps".

    Raise ValueError for anything else.
    """
    value = as_int(value)
    if match := _STEPS.fullmatch(
        str(value) if type(value) is int and 0 < value < 1 << 63 else _normalized(value)
    ):
        steps = Fraction(match[1].replace(",", "")) * (1000 if match[2] else 1)
        if 1 <= steps < 1 << 63 and steps.denominator == 1:
            return int(steps)
    raise ValueError('give a number of steps, such as "1000 steps"')


def to_interval(value: Any) -> Interval:
    """Parse a positive step count or duration.

    Raise ValueError for anything else, including a number without a unit.
    """
    with contextlib.suppress(ValueError):
        if "step" in _normalized(value):
            return Interval(steps=to_steps(value))
        if seconds := to_seconds(value):
            return Interval(seconds=seconds)
    raise ValueError('give a time such as "30s", "5 min", "1h", or "100 steps"')


def to_interval_or_both(value: Any) -> Interval:
    """Parse a step count, a duration, or one of each joined by "or"."""
    parts = _normalized(value).split(" or ") if isinstance(value, str) else [value]
    with contextlib.suppress(ValueError):
        match sorted(map(to_interval, parts), key=lambda interval: interval.steps is None):
            case [one]:
                return one
            case [Interval(steps=int(steps)), Interval(seconds=float(seconds))]:
                return Interval(steps=steps, seconds=seconds)
    raise ValueError(
        'give steps such as "100 steps", a time such as "6h", or both: "100 steps or 6h"'
    )


def _normalized(value: Any) -> str:
    """Return the text in lower case with single spaces, or "" if it is not a string of plausible
    length.
    """
    return (
        " ".join(value.lower().split())
        if isinstance(value, str) and len(value) <= _MAX_LENGTH
        else ""
    )
