"""Parse the dates in a user's table, such as one of outages, as spreadsheets write them."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from datetime import datetime, timezone

from dateutil import parser as dates

from unbroken.compat.python import parse_time

_LOCAL_DATE = re.compile(r"(\d{1,2})([./-])(\d{1,2})\2\d{2,4}\b")


def date_parser(values: Iterable[str]) -> Callable[[str], float]:
    """Return a function from a date to Unix time.

    `values` are all dates of the file; they settle the order of day and month.
    """
    local = [match for value in values if (match := _LOCAL_DATE.match(value))]
    day_first = any(int(match[1]) > 12 or match[2] == "." for match in local)
    month_first = any(int(match[3]) > 12 for match in local)

    def parse(text: str) -> float:
        is_local = bool(_LOCAL_DATE.match(text))
        if is_local and day_first == month_first:
            raise ValueError(
                "the order of day and month is ambiguous in this file; write dates as 2025-03-01 "
                "14:30"
            )
        try:
            moment = _to_datetime(text, day_first=is_local and day_first)
            return moment.replace(tzinfo=moment.tzinfo or timezone.utc).timestamp()
        except (ValueError, ArithmeticError):
            raise ValueError(
                "give a date such as 2025-03-01 14:30, or a time with a unit such as 36h"
            ) from None

    return parse


def _to_datetime(text: str, *, day_first: bool) -> datetime:
    try:
        return parse_time(text)
    except ValueError:
        if len(text) > 64 or re.fullmatch(r"[\d.,]{1,6}|\d+[.,]\d+", text):
            raise
    # dateutil fills in missing fields from `default`. Two defaults show whether it had to.
    first: datetime
    first, second = (
        dates.parse(text, default=datetime(2000 + n, n, n), dayfirst=day_first) for n in (1, 3)
    )
    if first != second:
        raise ValueError("the year, the month or the day is missing")
    return first
