"""Watch the objects that lie beyond the limits of the walk in `graph` (invariant I24).

The walk names at most `MAX_OBJECTS` objects, and does not look into the items of a long container.
It leaves those to the audit, which has no limit:

    records = [{"id": index, "seen": 0} for index in range(2000)]
    records[13]["seen"] += 1

The audit numbers such objects, which are its *members*. The snapshot then has the new entries of
member 13 of "records". A restart puts them into the member 13 that its script has built, so all
other references to that record stay valid.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from unbroken.state.discovery.deep_watch import DeepWatch

SEARCH_GROWTH = 8
"""All paths are searched after a process's steps 1, 8, 64 and so on, whatever that costs.

Most state begins to change early, and the sum of these searches stays small.
"""


class Audit:
    """Watches the objects that a graph has not named. The *place* of each is a path and a number.

    Args:
        roots: The values that the walk has left out, by the path of what holds them.
        named: The ids of the objects that are saved in another way.
        max_hashed_bytes: See `DeepWatch`.

    Attributes:
        watches: The `DeepWatch` of each path in `roots` that has members.
    """

    def __init__(
        self,
        roots: Mapping[str, list[Any]],
        named: Iterable[int] = (),
        max_hashed_bytes: float = math.inf,
    ) -> None:
        seen = set(named) if roots else set()
        watches = {
            path: DeepWatch(values, seen, (), max_hashed_bytes) for path, values in roots.items()
        }
        self.watches = {path: watch for path, watch in watches.items() if watch.members}
        self._paths = list(self.watches)
        members: Sequence[list[Any]] = [watch.members for watch in self.watches.values()]
        # For `place_of`, the members of all paths are numbered in one row. `_starts` has each
        # path's first number, `_ids` the sorted ids, and `_order` the number of each of those ids.
        self._starts = np.cumsum([0, *map(len, members)])
        # A dict of the ids would take five times the memory.
        ids = np.fromiter((id(one) for some in members for one in some), np.int64, self._starts[-1])
        self._order = np.argsort(ids)
        self._ids = ids[self._order]
        self._first_step: int | None = None
        self._due_after_steps = 0
        self._due: set[str] = set()

    def note_step(self, step: int, *, is_last: bool) -> None:
        """Have the next `scan` search all paths, if `is_last` or if `SEARCH_GROWTH` says so."""
        self._first_step = step if self._first_step is None else self._first_step
        num_steps = step - self._first_step
        if is_last or num_steps >= self._due_after_steps:
            self._due = set(self.watches)
            self._due_after_steps = max(1, SEARCH_GROWTH * num_steps)

    def place_of(self, value: Any) -> tuple[str, int] | None:
        """Return the place of a member, or None for any other value."""
        if not self.watches:
            return None
        index = self._ids.searchsorted(id(value))
        if index == len(self._ids) or self._ids[index] != id(value):
            return None
        number = self._order[index]
        root = self._starts.searchsorted(number, "right") - 1
        return self._paths[root], int(number - self._starts[root])

    def scan(self, free_s: float, is_left_out: Callable[[str], bool]) -> list[str]:
        """Look for changed members, and return the paths that were not searched.

        A path that has never changed, and takes longer than `free_s` seconds to search, is probably
        a data set. It is searched only now and then, and when `note_step` has asked for it.
        """
        unsearched = []
        for path, watch in self.watches.items():
            if is_left_out(path):
                continue
            if watch.written or path in self._due or watch.is_affordable(free_s):
                watch.scan()
            else:
                unsearched.append(path)
        self._due.clear()
        return unsearched
