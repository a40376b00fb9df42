"""Clean the saved output of tools, and split it into tables or JSON."""

from __future__ import annotations

import csv
import io
import re

from unbroken.core.readable import text as files


def read_text(path: str, max_bytes: int, errors: str = "strict") -> str:
    """Read a text file, without its terminal colours."""
    text = files.read_text(path, max_bytes, errors)
    return re.sub(r"\x1b\[[0-9;]*m", "", text.replace("\xa0", " "))


def delimiter(text: str) -> str:
    """Detect the delimiter of a table from its first line."""
    return files.delimiters(text.partition("\n")[0])[0]


def table_rows(text: str) -> list[dict[str, str]]:
    """Parse a table into rows keyed by lower-case column name.

    Skips empty rows and repeated headers.
    """
    try:
        lines = [
            [cell.strip() for cell in row]
            for row in csv.reader(
                io.StringIO(text), delimiter=delimiter(text), skipinitialspace=True
            )
        ]
    except csv.Error as error:
        raise ValueError(str(error)) from None
    header, rows = lines[0], []
    for number, cells in enumerate(lines, 1):
        if any(cells) and cells != header:
            if len(cells) != len(header):
                raise ValueError(
                    f"row {number} has {len(cells)} fields and the header has {len(header)}"
                )
            rows.append(dict(zip(map(str.lower, header), cells, strict=True)))
    return rows


def json_part(text: str) -> str:
    """Drop the warnings or shell prompts around a JSON object."""
    return text[text.find("{") : text.rfind("}") + 1]
