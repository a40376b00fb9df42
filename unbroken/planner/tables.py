"""Read the planner's tables of jobs, risks and outages, as people and spreadsheets save them.

They may have any common delimiter, title rows, and local dates and numbers.
"""

from __future__ import annotations

import io
import math
import re
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeVar

from unbroken.core.readable import text as files
from unbroken.core.readable.tables import column_key, find_header, read_cells
from unbroken.planner.quantities import to_money

MAX_FILE_BYTES = 32 << 20
_EMPTY = frozenset({"", "-", "n/a", "#n/a", "na", "none", "null", "unknown"})

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Row:
    """One row. `cells` holds the known columns that are not empty."""

    path: str
    line: int
    cells: dict[str, str]
    decimal_comma: bool

    def error(self, column: str, fix: str) -> ValueError:
        """Return an error that names the file, the line, the field and the fix."""
        return ValueError(
            f"{self.path}, line {self.line}: {column}={self.cells.get(column, '')[:80]!r}: {fix}"
        )

    def get(self, column: str, parse: Callable[[str], T]) -> T:
        """Parse a cell. Raises ValueError if it is empty or `parse` refuses it."""
        if column not in self.cells:
            raise self.error(column, "this field is required; fill it in or delete the row")
        try:
            return parse(self.cells[column])
        except ValueError as error:
            raise self.error(column, str(error)) from None

    def number(self, column: str) -> float:
        """Parse a cell as a number of zero or more. A currency is ignored."""
        return self.get(
            column, lambda text: to_money(text, decimal_comma=self.decimal_comma).amount
        )


def read_text(path: str) -> str:
    """Read a text file in UTF-8. Raises ValueError if that is not possible."""
    try:
        text = files.read_text(path, MAX_FILE_BYTES)
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from None
    if "\0" in text:
        raise ValueError(f"{path}: this is not a text file; save it as CSV in UTF-8")
    return unicodedata.normalize("NFKC", text)


def read_rows(
    path: str,
    text: str,
    columns: Mapping[str, Sequence[str]],
    *,
    required: Sequence[str],
    max_rows: int,
    first_line: int = 1,
) -> list[Row]:
    """Find the header and return the rows below it.

    Empty rows, comments, repeated headers and totals are skipped.

    Args:
        path: The file's name, for errors.
        text: Its contents.
        columns: Each column's name and its other accepted names. Case, spaces and punctuation in
            the header are ignored.
        required: The columns that the header must have.
        max_rows: More rows are refused.
        first_line: The line number of the first line of `text`.

    Raises:
        ValueError: If there is no header, no row, a malformed row, or too many rows.
    """
    names = {alias: name for name, aliases in columns.items() for alias in (name, *aliases)}
    lines = io.StringIO(text)
    try:
        header = find_header(lines, names, required)
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from None
    if header is None:
        raise ValueError(
            f"{path}: found no header with the columns {', '.join(required)}, separated by "
            "commas, semicolons, tabs or |"
        )
    keys = [names.get(column_key(title)) for title in header.titles]
    # Sacctmgr does not quote its free text.
    is_slurm = header.delimiter == "|" and "TimeStart" in header.titles
    is_slurm = is_slurm and '"TimeStart"' not in text  # a spreadsheet has saved it again
    rows: list[Row] = []
    try:
        if twice := next((name for name in columns if keys.count(name) > 1), None):
            raise ValueError(
                f"line {first_line + header.skipped}: two columns give {twice!r}; remove or "
                "rename one"
            )
        for line, cells in read_cells(lines, header, first_line, is_quoted=not is_slurm):
            if any(cells[len(keys) :]) and not is_slurm:
                raise ValueError(
                    f"line {line}: more fields than the header has; quote values that contain "
                    f"{header.delimiter!r}"
                )
            if len(rows) == max_rows:
                raise ValueError(f"line {line}: the limit is {max_rows:,} rows; split the file")
            known = {
                name: cell
                for name, cell in zip(keys, cells, strict=False)
                if name and cell.lower() not in _EMPTY
            }
            rows.append(Row(path, line, known, decimal_comma=header.delimiter in ";\t"))
    except ValueError as error:
        raise ValueError(f"{path}, {error}") from None
    if not rows:
        raise ValueError(f"{path}: there are no rows below the header")
    return rows


def refuse_totals(rows: Sequence[Row], name: str, columns: Sequence[str]) -> None:
    """Raise ValueError if the last row sums up the others under a label that `read_cells` lacks.

    A `name` with a digit, such as that of a node or a job id, is no label.
    """
    *above, last = rows
    if len(above) < 2 or re.search(r"\d", last.cells[name]):
        return
    sums = {column: math.fsum(row.number(column) for row in above) for column in columns}
    if all(total and math.isclose(total, last.number(column)) for column, total in sums.items()):
        raise last.error(
            name, "this row is the sum of those above; delete it, or move it up if it is no total"
        )
