"""Readers that turn the bytes of a file into the rows that are compared."""

import contextlib
import io
import re
import sqlite3
import tempfile
import zipfile
import zlib


def lines(data):
    return data.splitlines(keepends=True)


def matches(pattern):
    return re.compile(pattern, re.MULTILINE).findall


printed_rows = matches(rb"\brow [-\d. e]+;")
"""The program's rows in an output that also has messages of unbroken, a shell or a library."""


def nothing(data):
    """Only the file's existence counts."""
    return []


def gzip_lines(data):
    """Read as far as `zcat` would."""
    text = b""
    with contextlib.suppress(zlib.error):
        while data:
            member = zlib.decompressobj(wbits=31)
            text += member.decompress(data)
            data = member.unused_data
    return lines(text)


def sqlite_rows(data):
    if not data.startswith(b"SQLite"):
        return []
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(data)
        with contextlib.closing(sqlite3.connect(file.name)) as base:
            try:
                return [repr(row).encode() for row in base.execute("select * from metrics")]
            except sqlite3.Error:
                return []


def tensors(data):
    """The storages in a file of `torch.save`, whose other content has paths and object ids."""
    try:
        archive = zipfile.ZipFile(io.BytesIO(data))
        return sorted(archive.read(name) for name in archive.namelist() if "/data/" in name)
    except zipfile.BadZipFile:
        return []
