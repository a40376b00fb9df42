"""A stub for an iterator's attribute that cannot be saved, if the script will replace the iterator.

At the start of an epoch, fairseq asks the previous epoch's iterator for its count, and then
replaces it. A restart runs that code again, so it must rebuild the old iterator. The count is
saved, but parts such as a queue or a thread cannot be. Each of those becomes a `DroppedPart`.
`saving.Capture.drop_replaced_iterators` chooses them.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

_MAX_USES = 1000


class DroppedPart:
    """Stands in for an attribute of an iterator that the script is about to replace.

    If the script uses it after all, for example to close it, every operation does nothing. The
    first use adds `path` to the list `missing`, so that the resume is not called verified. After
    very many uses it raises `RuntimeError`.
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
        if self._num_uses > _MAX_USES:  # the script is polling it, and would wait for ever
            raise RuntimeError(f"{self._path} could not be restored")
        return self
