"""Decode saved files, whichever system or editor wrote them."""

from __future__ import annotations

import codecs
import csv
import gzip
import io
import re
import sys
import zlib

from unbroken.health.records import MIB


def read_text(path: str, max_bytes: int) -> str:
    """Read a file, or standard input for "-". Accepts gzip, UTF-8, UTF-16, any line ending and terminal colours.

    Raises:
        ValueError: The file is unreadable or holds more than `max_bytes`.
    """
    try:
        if path == "-":
            raw = sys.stdin.buffer.read(max_bytes + 1)
        else:
            with open(path, "rb") as file:
                raw = file.read(max_bytes + 1)
        if raw.startswith(b"\x1f\x8b"):
            raw = gzip.GzipFile(fileobj=io.BytesIO(raw)).read(max_bytes + 1)
    except (OSError, EOFError, zlib.error) as error:
        raise ValueError(f"cannot read the file: {getattr(error, 'strerror', None) or error}") from None
    if len(raw) > max_bytes:
        raise ValueError(f"the file exceeds the limit of {max_bytes // MIB} MiB. Split or filter it.")
    text = raw.decode("utf-16" if raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig", "replace")
    return re.sub(r"\x1b\[[0-9;]*m", "", text.replace("\r\n", "\n").replace("\r", "\n").replace("\xa0", " "))


def delimiter(text: str) -> str:
    """Detect the delimiter of a table from its first line."""
    return max(",;\t|", key=text.partition("\n")[0].count)


def table_rows(text: str) -> list[dict[str, str]]:
    """Parse a table into rows keyed by lower-case column name. Skips empty rows and repeated headers."""
    try:
        lines = [[cell.strip() for cell in row] for row in csv.reader(io.StringIO(text), delimiter=delimiter(text), skipinitialspace=True)]
    except csv.Error as error:
        raise ValueError(str(error)) from None
    header, rows = lines[0], []
    for number, cells in enumerate(lines, 1):
        if any(cells) and cells != header:
            if len(cells) != len(header):
                raise ValueError(f"row {number} has {len(cells)} fields and the header has {len(header)}")
            rows.append(dict(zip(map(str.lower, header), cells, strict=True)))
    return rows


def json_part(text: str) -> str:
    """Drop the warnings or shell prompts around a JSON object."""
    return text[text.find("{") : text.rfind("}") + 1]
