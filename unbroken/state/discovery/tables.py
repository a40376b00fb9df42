"""Tell whether a table that a snapshot cannot hold has changed.

A *table* is an array of text, dates or other constants, or a pandas object. Most never change, such
as the class names of a label encoder. A restart's set-up makes them again, and nothing is lost.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any

import numpy as np
from xxhash import xxh3_64_hexdigest

from unbroken.state.discovery.kinds import Kind, kind_of
from unbroken.state.packing import SCALARS

MAX_COPIED_BYTES = 1 << 20
"""The budget of all `ArrayCopies` together. Each scan compares these bytes."""

MAX_DIGESTED_CELLS = 4096
"""A larger table gets no digest, because each snapshot would read all of its cells."""


class ArrayCopies:
    """Copies of arrays that no tensor can share, by path."""

    def __init__(self) -> None:
        self._copies: dict[str, tuple[Any, Any]] = {}
        self._bytes_left = MAX_COPIED_BYTES

    def add(self, path: str, array: Any) -> bool:
        """Copy an array. Returns False if it is too large, or if a copy would miss a change."""
        if type(array) is not np.ndarray or array.nbytes > self._bytes_left:
            return False
        if array.dtype.hasobject and not (array.dtype.kind == "O" and _are_constants(array.flat)):
            return False
        self._copies[path] = array, array.copy()
        self._bytes_left -= array.nbytes
        return True

    def forget(self, path: str) -> None:
        self._copies.pop(path, None)

    def pop_changed(self) -> list[str]:
        """Return the paths of the arrays that differ from their copies, and forget them."""
        # The bytes of an object array are addresses. The copy keeps those objects alive.
        changed = [
            path
            for path, (array, copy) in self._copies.items()
            if array.shape != copy.shape or array.tobytes() != copy.tobytes()
        ]
        for path in changed:
            self.forget(path)
        return changed


def digest_of(value: Any) -> str | None:
    """Return a digest of a small table that is the same in each process, or None."""
    parts = _parts_of(value)
    if not parts or parts[0].size > MAX_DIGESTED_CELLS:
        return None
    cells = [np.asarray(part, dtype=object).ravel().tolist() for part in parts]
    if not all(map(_are_constants, cells)):
        return None
    return xxh3_64_hexdigest(repr((value.shape, cells)).encode())


def _parts_of(value: Any) -> list[Any]:
    """Return a table and its labels, or nothing for another value."""
    cls = type(value)
    if cls is np.ndarray:
        return [value]
    pandas = sys.modules.get("pandas")
    if pandas is None:
        return []
    if cls in (pandas.DataFrame, pandas.Series):
        return [value, *value.axes]
    return [value] if issubclass(cls, pandas.Index) else []


def _are_constants(cells: Iterable[Any]) -> bool:
    return all(
        type(cell) in SCALARS
        or kind_of(cell) is Kind.IMMUTABLE
        or (type(cell) is tuple and _are_constants(cell))
        for cell in cells
    )
