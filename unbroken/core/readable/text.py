"""Read the logs and tables that users save, whichever system, editor or spreadsheet wrote them."""

from __future__ import annotations

import codecs
import gzip
import io
import sys
import zlib


def read_file(path: str, max_bytes: int) -> bytes:
    """Read a file, or standard input for "-", and decompress gzip.

    Raises ValueError if it is unreadable or exceeds `max_bytes`.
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
        raise ValueError(
            f"cannot read the file: {getattr(error, 'strerror', None) or error}"
        ) from None
    if len(raw) > max_bytes:
        raise ValueError(
            f"the file exceeds the limit of {max_bytes >> 20} MiB. Split or filter it."
        )
    return raw


def decode(raw: bytes, errors: str = "strict") -> str:
    """Decode UTF-8, or UTF-16 if there is its byte order mark."""
    return raw.decode(
        "utf-16" if raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig",
        errors,
    )


def delimiters(header: str) -> list[str]:
    """Return the possible delimiters of a table with this header, the most likely first."""
    return sorted(",;\t|", key=header.count, reverse=True)
