"""Convert the time column of a telemetry table to Unix seconds, for `tables.py`.

A time may be a date, digits such as 20250301, a Unix time in any unit, or a *serial date*: a
spreadsheet's count of days, in which 45717.5 is noon on 1 March 2025.
"""

from __future__ import annotations

import contextlib
from typing import Literal

import pandas as pd

from unbroken.core.readable.dates import date_parser

TimeUnit = Literal["seconds", "days"]

YEAR_2000_S = 946_684_800
SERIAL_DATES = (36_526, 73_051)
"""The years 2000 to 2099, in the days since 1899-12-30 that spreadsheets count."""
SERIAL_UNIX_EPOCH = 25_569
DIGIT_FORMATS = {8: "%Y%m%d", 10: "%Y%m%d%H", 12: "%Y%m%d%H%M", 14: "%Y%m%d%H%M%S"}


class AmbiguousTimes(ValueError):
    """The times could be seconds from an arbitrary start, or serial dates."""


def to_unix_seconds(text: pd.Series, numbers: pd.Series, unit: TimeUnit | None) -> pd.Series:
    """Convert the distinct times of one column. An invalid time gives NaN.

    Args:
        text: The times as written.
        numbers: Their values where they are numbers, otherwise NaN.
        unit: Settles numbers that could be seconds or serial dates.

    Raises:
        AmbiguousTimes: Neither the column nor `unit` settles that.
    """
    dates = _from_dates(text[numbers.isna()])
    return (
        _from_numbers(numbers.dropna(), "days" if len(dates) else unit)
        .reindex(text.index)
        .fillna(dates)
    )


def _from_dates(text: pd.Series) -> pd.Series:
    seconds, parse = _parse(text, "ISO8601"), date_parser(text)
    with contextlib.suppress(ValueError):  # the caller reports the first invalid time
        for index, value in text[seconds.isna()].items():
            seconds.at[index] = parse(value)
    return seconds


def _from_numbers(numbers: pd.Series, unit: TimeUnit | None) -> pd.Series:
    if numbers.empty:
        return numbers
    for digits, form in DIGIT_FORMATS.items():
        # Digits such as 20250301 are a date if all of them begin with 20.
        if unit != "seconds" and (numbers // 10 ** (digits - 2) == 20).all():
            seconds = _parse(numbers.astype("int64").astype(str), form)
            if seconds.notna().all():
                return seconds
    for scale in (1e3, 1e6, 1e9):  # milli-, micro- and nanoseconds
        numbers = numbers.mask((numbers / scale).between(YEAR_2000_S, 1e10), numbers / scale)
    is_serial, is_unix = numbers.between(*SERIAL_DATES), numbers >= YEAR_2000_S
    if (
        unit == "seconds"
        or (unit is None and not (is_serial | is_unix).all())
        or not is_serial.any()
    ):
        return numbers
    # Times less than 1 apart are taken as days. Seconds would mean several samples a second.
    is_dense = numbers.sort_values().diff().median() < 1
    if unit is None and not is_dense and not is_unix.any():
        raise AmbiguousTimes(
            f"time={numbers.max():g} could be seconds or a spreadsheet's date. Pass --time-unit "
            "seconds or days."
        )
    return ((numbers - SERIAL_UNIX_EPOCH) * 86400).round().where(is_serial, numbers.where(is_unix))


def _parse(text: pd.Series, form: str) -> pd.Series:
    return (
        pd.to_datetime(text, format=form, utc=True, errors="coerce") - pd.Timestamp(0, tz="UTC")
    ).dt.total_seconds()
