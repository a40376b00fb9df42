"""Read the telemetry and failure tables of `unbroken health train`, from CSV or Parquet.

A table comes from `health/recorder.py` or from the user's own monitoring. It may have passed
through a spreadsheet, so title rows, decimal commas and local dates are accepted.

A time may be a date, digits such as 20250301, a Unix time in any unit, or a *serial date*: a
spreadsheet's count of days, in which 45717.5 is noon on 1 March 2025.
"""

from __future__ import annotations

import contextlib
import io
import re
from pathlib import Path
from typing import Literal

import numpy as np
import pandas as pd

from unbroken.core.readable.dates import date_parser
from unbroken.core.readable.tables import NO_ROW, TOTALS, column_key, delimiters, find_header
from unbroken.core.readable.text import read_text
from unbroken.health.files import NODES
from unbroken.health.records import MIB

MAX_FILE_BYTES = 512 * MIB
COLUMNS = {
    "time": "time",
    "timestamp": "time",
    "node": "node",
    "host": "node",
    "hostname": "node",
    "failure": "failed",
}
"""The column that each accepted title gives."""

NOT_READINGS = {
    "time",
    "node",
    "device",
    "gpu",
    "index",
    "uuid",
    "pci",
    "name",
    "driver",
    "label",
    "target",
}
SUFFIXES = (".csv", ".csv.gz", ".parquet")

TimeUnit = Literal["seconds", "days"]

YEAR_2000_S = 946_684_800
SERIAL_DATES = (36_526, 73_051)
"""The years 2000 to 2099, in the days since 1899-12-30 that spreadsheets count."""
SERIAL_UNIX_EPOCH = 25_569
DIGIT_FORMATS = {8: "%Y%m%d", 10: "%Y%m%d%H", 12: "%Y%m%d%H%M", 14: "%Y%m%d%H%M%S"}


def find_tables(paths: list[Path]) -> list[Path]:
    """Replace each directory with the non-empty tables below it, and each run folder with its
    telemetry.
    """
    files = []
    roots = (path / NODES if (path / NODES).is_dir() else path for path in paths)
    for path in roots:
        found = (
            sorted(
                one for one in path.rglob("*") if one.name.endswith(SUFFIXES) and one.stat().st_size
            )
            if path.is_dir()
            else [path]
        )
        if not found:
            raise ValueError(
                f"{path} contains no CSV or Parquet file. Record some with `unbroken health "
                "--watch --record DIR`."
            )
        files += found
    return files


def read_table(
    path: Path, unit: TimeUnit | None = None, *, with_readings: bool = True
) -> pd.DataFrame:
    """Return `node`, `time` in Unix seconds, and the numeric columns. Text columns are left out.

    Raises:
        AmbiguousTimes: The times could be seconds or serial dates, and `unit` is None.
        ValueError: The file is unreadable, lacks a column, or has an invalid or ambiguous value.
    """
    try:
        raw = (pd.read_parquet(path) if path.suffix == ".parquet" else _read_csv(path)).dropna(
            how="all"
        )
        raw = raw.reset_index(drop=not any(raw.index.names)).rename(
            columns=lambda name: "_".join(str(name).lower().split())
        )
        for spelling in (str, column_key):  # "host" wins over "Host name"
            found = {title: COLUMNS.get(spelling(title), title) for title in raw.columns}
            raw = raw.rename(columns={old: new for old, new in found.items() if new not in raw})
        if "time" not in raw or "node" not in raw or raw.columns.has_duplicates:
            raise ValueError(
                "the first row must name distinct columns, including time and node; found "
                f"{list(raw.columns)[:8]}"
            )
        _require(raw["node"], raw["node"].notna(), "a node name")
        columns = {"node": raw["node"].astype(str).str.strip(), "time": _seconds(raw["time"], unit)}
        if with_readings:
            for name in raw.columns:
                if (
                    name not in NOT_READINGS
                    and not name.startswith("unnamed:")
                    and (numbers := _numbers(raw[name])) is not None
                ):
                    columns[name] = numbers
        return pd.DataFrame(columns)
    except AmbiguousTimes as error:
        raise AmbiguousTimes(f"{path}: {error}") from None
    except (ValueError, OSError) as error:
        raise ValueError(f"{path}: {error}") from None


def _read_csv(path: Path) -> pd.DataFrame:
    text = read_text(str(path), MAX_FILE_BYTES).lstrip("\n")
    # The recorder may be in the middle of a row.
    if re.fullmatch(r"(telemetry|failure|error)-\d{8}\.csv", path.name):
        text = text.rpartition("\n")[0]
    header = find_header(text[:MIB].split("\n"), COLUMNS, ("node", "time"))
    first, _, body = text.split("\n", header.skipped if header else 0)[-1].partition("\n")
    separator = header.delimiter if header else delimiters(first)[0]
    options = {"sep": separator, "skipinitialspace": True, "low_memory": False}
    titles = header.titles if header else ()
    keys = {title: str for title in titles if COLUMNS.get(column_key(title)) in ("node", "time")}
    totals = rf'[{separator}" ]*(?:{TOTALS}):?"?{re.escape(separator)}'
    # Blank out comments, rows of totals and repetitions of the header.
    body = re.sub(rf"(?m)^((?:{NO_ROW}|{totals}).*|{re.escape(first)})$", "", body)
    body = _without_thousands_marks(body, separator)
    return pd.read_csv(
        io.BytesIO(f"{first}\n{body}".encode()), dtype=keys, na_values=["[N/A]", "-"], **options
    )


def _without_thousands_marks(body: str, separator: str) -> str:
    """Read 1.200 as 1200 if the table's other numbers have decimal commas, and 1,200 likewise.

    This looks at the whole table, because a column of cells like 1.200 fits either decimal mark.
    """

    def cell(before: str, mark: str, after: str) -> str:
        """Return the pattern of a whole cell with one `mark` between two groups of digits."""
        quote = '"' if mark == separator else ""
        start, end = rf'(?m)(?<![^{separator}\n"])', rf'(?![^{separator}\n"])'
        return f"{start}{quote}({before}){re.escape(mark)}({after}){quote}{end}"

    for decimal, thousands in (",.", ".,"):
        may_be_grouped = ('"' if thousands == separator else thousands) in body  # a quick test
        if (
            may_be_grouped
            and re.search(cell(r"-?\d+", decimal, r"\d\d?"), body[:MIB])
            and not re.search(cell(r"-?\d+", thousands, r"\d\d?"), body)
        ):
            return re.sub(cell(r"-?[1-9]\d{0,2}", thousands, r"\d{3}"), r"\1\2", body)
    return body


def _seconds(column: pd.Series, unit: TimeUnit | None) -> pd.Series:
    # Each time is repeated for every device, so only the distinct times are parsed.
    codes, distinct = pd.factorize(column, use_na_sentinel=False)
    text = pd.Series(distinct).astype(str).fillna("").str.strip()
    is_rounded = text.str.fullmatch(r"\d([.,]\d{1,5})?E\+(09|1\d)").to_numpy(bool)
    _require(
        column,
        pd.Series(~is_rounded[codes]),
        "all its digits, but a spreadsheet has rounded it. Export the column as text",
    )
    seconds = pd.Series(to_unix_seconds(text, _to_numbers(text), unit).to_numpy()[codes])
    _require(
        column,
        seconds.between(0, 1e10),
        "Unix time, or an unambiguous date such as 2025-03-01T12:00:00Z",
    )
    return seconds


def _numbers(column: pd.Series) -> pd.Series | None:
    """Return a column as floats, or None if it is text. Cells such as "67 W" raise ValueError."""
    numbers = column
    if not pd.api.types.is_numeric_dtype(column):
        text = (
            column.astype(str)
            .str.normalize("NFKC")
            .str.strip()
            .str.lower()
            .replace({"true": "1", "yes": "1", "false": "0", "no": "0"})
        )
        numbers = _to_numbers(text)
        if (
            column.name != "failed"
            and numbers.isna().all()
            and not text.str.fullmatch(r"[^\w]{0,2}\d[\d.,]*( ?[^\w ]\w?| \w+)?").any()
        ):
            return None
        _require(
            column,
            numbers.notna() | column.isna(),
            "a plain number such as 1234.5, or an empty cell",
        )
    numbers = numbers.astype(float)
    return numbers.where(np.isfinite(numbers))


def _to_numbers(text: pd.Series) -> pd.Series:
    """Parse numbers with either decimal mark and any grouping.

    A column that fits both marks, such as "1,234" alone, gives NaN.
    """
    text = text.str.replace("−", "-").str.replace("[ '’\u202f](?=\\d{3}\\b)", "", regex=True)
    point = text.str.fullmatch(r"[-+]?(\d+|[1-9]\d{0,2}(,\d{3})+)(\.\d+)?", na=False)
    comma = text.str.fullmatch(r"[-+]?(\d+|[1-9]\d{0,2}(\.\d{3})+)(,\d+)?", na=False)
    # A cell that fits only one decimal mark, such as "1,5", decides for the whole column.
    needs_point, needs_comma = (point & ~comma).any(), (comma & ~point).any()
    if needs_point and not needs_comma:
        text = text.mask(point, text.str.replace(",", ""))
    elif needs_comma and not needs_point:
        text = text.mask(comma, text.str.replace(".", "").str.replace(",", "."))
    return pd.to_numeric(text, errors="coerce").astype(float)


def _require(column: pd.Series, is_valid: pd.Series, expected: str) -> None:
    if not is_valid.all():
        row = is_valid.idxmin()
        value = "" if pd.isna(column[row]) else str(column[row])[:60]
        raise ValueError(f"data row {row + 1} has {column.name}={value!r}. Expected {expected}.")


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
