"""The stand-in for what `Capture.drop_iterators` leaves out."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

_MAX_USES = 1000


class DroppedPart:
    """Stands in for a part of an iterator that the repeated code is about to replace.

    If that code uses it after all, as to close it, it does nothing, and adds its path to `missing`.
    """

    def __init__(self, path: str, missing: list[str]) -> None:
        self._path = path
        self._missing = missing
        self._num_uses = 0

    def __getattr__(self, name: str) -> DroppedPart:
        return self()

    def __iter__(self) -> Iterator[Any]:
        self()
        return iter(())

    def __call__(self, *_: Any, **__: Any) -> DroppedPart:
        self._num_uses += 1
        if self._num_uses == 1:
            self._missing.append(self._path)
        if self._num_uses > _MAX_USES:  # a loop waits for it to change
            raise RuntimeError(f"{self._path} could not be restored")
        return self
