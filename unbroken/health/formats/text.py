"""Split the output of a tool into the rows of a table, or find its JSON."""

from __future__ import annotations

import io

from unbroken.core.readable.tables import find_header, read_cells


def table_rows(text: str) -> list[dict[str, str]]:
    """Parse a table that begins with its header into rows keyed by lower-case column name."""
    lines, rows = io.StringIO(text), []
    header = find_header(lines, {}, required=())
    assert header is not None
    titles = [title.strip().lower() for title in header.titles]
    for number, cells in read_cells(lines, header):
        if len(cells) != len(titles):
            raise ValueError(
                f"row {number} has {len(cells)} fields and the header has {len(titles)}"
            )
        rows.append(dict(zip(titles, cells, strict=True)))
    return rows


def json_part(text: str) -> str:
    """Drop the warnings or shell prompts around a JSON object."""
    return text[text.find("{") : text.rfind("}") + 1]
