"""Open the run of an epoch loop whose optimizer is built only in its first epoch.

    for epoch in range(100):
        train_epoch(self.model, self.optimizer)    # a property builds the optimizer

When the epoch loop is entered, it has nothing to train yet, so it *waits*. When the batch loop in
`train_epoch` is entered, the epoch loop's variables are searched again. If they now lead to an
optimizer of parameters that were there from the start, the epoch loop gets the run, and all code up
to that point is the set-up. Otherwise each iteration trains other parameters, as in a
cross-validation, and the loops inside get a run each.

A restart repeats that set-up, and so is in the first epoch when it opens the run. If the snapshot
is from a later epoch, `SetupEnded` takes the script back to the head of the epoch loop.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from types import FrameType
from typing import Any
from weakref import WeakValueDictionary

from unbroken.integrations.loops.sites import Bindings, Site


class SetupEnded(BaseException):
    """Ends an iteration that a restart has run only as set-up. It holds the `EnteredLoop`."""


class EnteredLoop:
    """One execution of a training loop, which passes a `for` statement its items while it waits.

    Attributes:
        bindings: For a loop that trains through callbacks, the functions that its variables hold.
        parameters: If it waits, the parameters of the modules that it had when entered, by id.
        iterable, items: The `for` statement's iterable, and the iterator that is being read.
        count: The number of items so far.
    """

    def __init__(self, site: Site, frame: FrameType, bindings: Bindings | None = None) -> None:
        self.site, self.frame, self.bindings = site, frame, bindings
        self.parameters: WeakValueDictionary[int, Any] = WeakValueDictionary()
        self.iterable: Any = None
        self.items: Iterator[Any] = iter(())
        self.count = 0
        self._has_item = isinstance(site.node, ast.While)

    def is_at(self, frame: FrameType, line: int) -> bool:
        return frame is self.frame and line == self.site.node.lineno

    @property
    def is_in_body(self) -> bool:
        """False while the loop's iterable, condition or `else` runs, which may train too."""
        body = self.site.node.body
        return self._has_item and body[0].lineno <= self.frame.f_lineno <= (
            body[-1].end_lineno or 0
        )

    def __iter__(self) -> EnteredLoop:
        self.items = iter(self.iterable)
        return self

    def __next__(self) -> Any:
        self._has_item = False
        item = next(self.items)
        self._has_item = True
        self.count += 1
        return item
