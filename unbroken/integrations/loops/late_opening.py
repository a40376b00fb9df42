"""Give one run to an epoch loop whose optimizer is built only in its first epoch.

    for epoch in range(100):
        train_epoch(self.model, self.optimizer)    # a property builds the optimizer

When that loop is entered, it looks like a cross-validation, so each batch loop gets a run. Once two
iterations in a row have used the same optimizer, the loop is one training. It then gets one run for
its other iterations, instead of 98 more run folders that each restart would have to pass.
"""

from __future__ import annotations

import operator
import weakref
from collections.abc import Callable, Iterable, Iterator
from itertools import count
from types import FrameType
from typing import Any

from unbroken.integrations.loops.sites import Site


class WaitingLoop:
    """A running `for` statement that trains, but has got no run.

    Args:
        open_run: Opens a run, and returns its iterator over the remaining items, or else None.
    """

    def __init__(
        self, site: Site, frame: FrameType, open_run: Callable[[Any], Iterator[Any] | None]
    ) -> None:
        self._line = site.node.lineno
        self._frame = frame
        self._open_run = open_run
        self._optimizers: set[weakref.ref[Any]] = set()

    def is_at(self, frame: FrameType, line: int) -> bool:
        return frame is self._frame and line == self._line

    def note_training(self, optimizers: Iterable[Any]) -> None:
        """Call when a run inside the current iteration has ended."""
        self._optimizers.update(map(weakref.ref, optimizers))

    def over(self, iterable: Any) -> Iterator[Any]:
        """Yield the items of the `for` statement."""
        items, before = iter(iterable), None
        for number in count():
            used, self._optimizers = self._optimizers, set()
            if used and used == before and operator.length_hint(items, 1):
                # A run keeps the bounds of a range, so that a launch can add epochs.
                rest = iterable[number:] if type(iterable) is range else items
                yield from self._open_run(rest) or items
                return
            before = used
            try:
                yield next(items)
            except StopIteration:
                return
