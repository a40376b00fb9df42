"""Tell the user, early in the training, which iterators a restart would have to read again.

A restart brings a generator or an iterable dataset to its position by reading all earlier items.
The message gives the measured cost, so that the user can act long before a failure.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import GeneratorType

from unbroken.core.log import logger
from unbroken.integrations.loops.cursors import Cursor

MIN_ITEMS = 8
"""The cost is reported once it has been measured on this many items."""

SLOW_ITEM_S = 0.02
"""If an item takes at least this long, the message is a warning instead of a note."""

READ_AGAIN = (
    "A restart reads {name} again up to its position, which takes {bound} {seconds:.2f} s for "
    "each 1,000 items so far. To avoid that, read a DataLoader of a map-style dataset, in the "
    "`for` statement or through `batches = iter(loader)`."
)


class RereadWarning:
    """Reports the cost of reading each iterator again, at most once for each."""

    def __init__(self) -> None:
        self._checked_names: set[str] = set()

    def check(self, cursors: Mapping[str, Cursor]) -> None:
        """Report the iterators that have just been measured. Call after a step.

        `cursors` has the iterators in use, by the name that the message should give them.
        """
        for name, cursor in cursors.items():
            if name not in self._checked_names and cursor.count >= MIN_ITEMS:
                self._checked_names.add(name)
                _report(name, cursor)


def _report(name: str, cursor: Cursor) -> None:
    """Log the cost of reading one iterator again, unless a restart can skip its items cheaply."""
    streams = [tracker for tracker in cursor.trackers if not tracker.positioner.can_skip]
    # It has no data, or only that of DataLoaders which can skip batches without loading them.
    if not cursor.num_timed or (cursor.trackers and not streams):
        return

    item_s = cursor.reading_s / cursor.num_timed
    # Workers hide their time behind the steps, but a restart waits for all of it.
    has_workers = any(tracker.loader.num_workers for tracker in streams)
    text = READ_AGAIN.format(
        name=name,
        bound="at least" if has_workers else "about",
        seconds=1000 * item_s,
    )
    if item_s >= SLOW_ITEM_S:
        logger.warning(text)
    elif streams or any(map(_computes_items, cursor.inner_iterators())):
        logger.info(text)


def _computes_items(member: object) -> bool:
    """Return True for an iterator that does work of its own, unlike `enumerate` or tqdm."""
    if isinstance(member, GeneratorType):
        return "tqdm" not in member.gi_code.co_filename
    return type(member).__module__ not in ("builtins", "itertools", Cursor.__module__)
