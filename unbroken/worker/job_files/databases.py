"""Give an SQLite database the rows back that a repeated set-up has deleted.

    base = sqlite3.connect("out/metrics.db")
    base.execute("drop table if exists metrics")

The script may keep its connection, so the file can be neither replaced nor overwritten. SQLite's
own backup writes it under the locks that the connection respects.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import sqlite3

_START = b"SQLite format 3\0"
_WITHOUT_WAL = b"\1\1"
"""Bytes 18 and 19 of the header. With a write-ahead log, the file may lack the newest rows."""

_NUM_COMMITS = slice(24, 28)
"""A big-endian counter in the header. It only grows, unless the file is made anew."""

MAX_BYTES = 64 << 20
"""The job waits while all rows are compared, so a larger database is only set aside."""


def refill(old: str, path: str, tables: Collection[str]) -> bool:
    """Copy the database `old` into that at `path`, if that has only lost whole tables.

    They must be among the `tables` from which the job itself has deleted, unless the file is new.
    Returns False otherwise, and if either is no intact database or a transaction is in progress.
    """
    try:
        with open(old, "rb") as file:
            header = file.read(100)
        with open(path, "rb") as file:
            is_new = file.read(100)[_NUM_COMMITS] <= header[_NUM_COMMITS]
        is_small = max(map(os.path.getsize, (old, path))) <= MAX_BYTES
    except OSError:
        return False
    if not (is_small and header.startswith(_START) and header[18:20] == _WITHOUT_WAL):
        return False
    try:
        import sqlite3  # some builds of Python lack it
    except ImportError:
        return False

    def connect(file: str, option: str) -> closing[sqlite3.Connection]:
        return closing(sqlite3.connect(f"{Path(file).as_uri()}?{option}", timeout=0, uri=True))

    def refuse_to_wait(status: int, *_: int) -> None:
        if status not in (0, 101):  # SQLITE_OK and SQLITE_DONE
            raise sqlite3.OperationalError("the database is locked")

    try:
        with connect(old, "immutable=1") as source, connect(path, "mode=rw") as target:
            # Keep the lock until the end, or the copy could erase a row that another job adds.
            target.executescript("pragma locking_mode = exclusive; begin exclusive; commit")
            is_intact = source.execute("pragma quick_check").fetchone() == ("ok",)
            if not is_intact or not _is_emptied(target, source, None if is_new else tables):
                return False
            source.backup(target, progress=refuse_to_wait)
    except sqlite3.Error:
        return False
    return True


def _is_emptied(
    new: sqlite3.Connection, old: sqlite3.Connection, tables: Collection[str] | None
) -> bool:
    """Return True if each table is as it was, or is empty and among `tables`. None allows all.

    Other rows may have been added or taken by another job, as from a queue of trials.
    """
    for (table,) in new.execute("select name from sqlite_master where type = 'table'").fetchall():
        select = 'select * from "{}"'.format(table.replace('"', '""'))  # noqa: S608  (quoted)
        before = old.execute(select)  # it raises for a new table
        rows = new.execute(select).fetchall()
        is_emptied = not rows and (tables is None or table in tables)
        if not (is_emptied or table.startswith("sqlite_")) and rows != before.fetchall():
            return False
    return True
