"""Read a table as people and spreadsheets save it.

It may have a title, any common delimiter, comments, and a row of totals below the data. Call
`find_header`, and then `read_cells` with the remaining lines.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice
from typing import NamedTuple

from unbroken.core.log import logger

MAX_TITLE_LINES = 50
NO_ROW = r"#(?![A-Z/0]+[!?]|N/A)|```"
"""The start of a comment, or of the fence around a table that was copied from a chat.

A spreadsheet's error, such as #DIV/0!, begins no comment.
"""

TOTALS = (
    r"(?i:(?:grand |sub-?)?totals?|summe|gesamt(?:ergebnis)?|totale|totaal|итого|всего)|Sum|SUM|"
    r"Average|AVERAGE|Mean|[合总總小][计計]|합계"
)
"""The labels of a row of totals. "sum" and "mean" in lower case may be the names of jobs."""

_TOTALS_CELL = re.compile(rf"\W*(?:{TOTALS})(?: *\(.*\))?\W*|.+ Total")


class Header(NamedTuple):
    """The header's cells, and the number of lines above it."""

    skipped: int
    delimiter: str
    titles: list[str]


def column_key(title: str) -> str:
    """Return a title without case, spaces and punctuation: "Node name" gives "nodename"."""
    return re.sub(r"[\W_]", "", title).lower()


def delimiters(header: str) -> list[str]:
    """Return the possible delimiters of a table with this header, the most likely first."""
    return sorted(",;\t|", key=header.count, reverse=True)


def find_header(
    lines: Iterable[str], names: Mapping[str, str], required: Collection[str]
) -> Header | None:
    """Read up to the first line that has the `required` columns.

    `names` maps each accepted `column_key` to its column. Raises ValueError.
    """
    for skipped, line in enumerate(islice(lines, MAX_TITLE_LINES)):
        for delimiter in delimiters(line):
            try:
                titles = next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), [])
            except csv.Error as error:
                raise ValueError(str(error)) from None
            if {names.get(column_key(title)) for title in titles}.issuperset(required):
                return Header(skipped, delimiter, titles)
    return None


def read_cells(
    lines: Iterable[str], header: Header, first_line: int = 1, *, is_quoted: bool = True
) -> Iterator[tuple[int, list[str]]]:
    """Yield the line number and the cells of each row of data in the `lines` below a header.

    `first_line` is the number of the line at which `find_header` began. Empty rows, comments,
    repeated headers and totals are left out. Raises ValueError for an unclosed quote.
    """
    reader = csv.reader(
        lines,
        delimiter=header.delimiter,
        skipinitialspace=True,
        strict=True,
        quotechar='"' if is_quoted else None,
    )
    line = header_line = first_line + header.skipped
    try:
        for raw in reader:
            line, cells = header_line + reader.line_num, [cell.strip() for cell in raw]
            if not any(cells) or re.match(NO_ROW, cells[0]) or raw == header.titles:
                continue
            if _TOTALS_CELL.fullmatch(label := next(filter(None, cells))):
                logger.info("Line %d is left out as a row of totals (%r).", line, label[:80])
            else:
                yield line, cells
    except csv.Error as error:
        raise ValueError(f"after line {line}: {error}; look for an unclosed quote") from None
