"""Find the header of a table as people save it: below a title, and with any common delimiter."""

from __future__ import annotations

import csv
import re
from collections.abc import Collection, Iterable, Mapping
from itertools import islice
from typing import NamedTuple

from unbroken.core.readable.text import delimiters

MAX_TITLE_LINES = 50


class Header(NamedTuple):
    """The header's cells, and the number of lines above it."""

    skipped: int
    delimiter: str
    titles: list[str]


def column_key(title: str) -> str:
    """Return a title without case, spaces and punctuation: "Node name" gives "nodename"."""
    return re.sub(r"[\W_]", "", title).lower()


def find_header(
    lines: Iterable[str], names: Mapping[str, str], required: Collection[str]
) -> Header | None:
    """Read up to the first line that has the `required` columns.

    `names` maps each accepted `column_key` to its column. Raises csv.Error.
    """
    for skipped, line in enumerate(islice(lines, MAX_TITLE_LINES)):
        for delimiter in delimiters(line):
            titles = next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), [])
            if {names.get(column_key(title)) for title in titles}.issuperset(required):
                return Header(skipped, delimiter, titles)
    return None
