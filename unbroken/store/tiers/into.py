"""Read into an existing buffer, directly if the tier supports it and through
`Tier.read` otherwise.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

from unbroken.core.ports import Tier

ReadInto = Callable[[int, memoryview], int]
"""Fills a view from an offset of an object, and returns the number of bytes read.

That is fewer than the view holds at the end of the object. Raises as `Tier.read` does.
"""


def reading(tier: Tier, path: str) -> AbstractContextManager[ReadInto]:
    """Open an object as a `ReadInto` function, which several threads may call.

    This uses the tier's `reading` method if it has one, and otherwise copies from `read`.
    """
    own = getattr(tier, "reading", None)
    found: AbstractContextManager[ReadInto] = _by_read(tier, path) if own is None else own(path)
    return found


@contextmanager
def _by_read(tier: Tier, path: str) -> Iterator[ReadInto]:
    def read_into(offset: int, view: memoryview) -> int:
        data = tier.read(path, offset, len(view))
        view[: len(data)] = data
        return len(data)

    yield read_into
