"""Bring a meeting forward on all ranks, when the quiet steps before it have become slow.

For example, 100 quiet steps were planned at 10 ms each, but the loader now takes a second for each.
The journal and a stop request would wait for 100 s, so `StepQueue` asks for an earlier meeting.

The ranks cannot agree on it in a collective: a rank that waits in one blocks a peer that is already
in the next step's all-reduce. So they use two keys in the store, and none waits for another.

1. An overdue rank raises `furthest` to each step that it finishes, and counts itself once.
2. The last one to count itself seals `furthest`, by negating it.
3. A rank that has finished the sealed step may have begun the next as a quiet one. All meet in the
   step after that, which none can begin without having seen the seal.

Unless all ranks become overdue, the meeting stays where it was planned.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from unbroken.core.log import logger


class OverdueMeeting:
    """One rank's part in moving one meeting.

    Args:
        store: The ranks' key-value store, or None for a single rank.
        last_meeting: The step of the meeting before, which names the keys.
    """

    def __init__(self, store: Any, world_size: int, last_meeting: int) -> None:
        self._store = store
        self._world_size = world_size
        self._prefix = f"overdue/{last_meeting}"
        self._is_counted = False
        self._is_settled = False
        self._meeting: int | None = None

    def after(self, step: int) -> int | None:
        """Return the step of the meeting, once it is agreed.

        Call after each quiet step, from the first that is overdue.
        """
        if self._store is None:
            return step + 1
        if not self._is_settled:
            try:
                self._take_part(step)
            except RuntimeError as error:  # the steps themselves need no store
                logger.debug(f"the meeting cannot be brought forward: {error}")
                self._is_settled = True
        return self._meeting

    def _take_part(self, step: int) -> None:
        furthest = self._update(lambda known: known if known < 0 else max(known, step))
        if not self._is_counted:
            self._is_counted = True
            if self._store.add(f"{self._prefix}/ranks", 1) == self._world_size:
                furthest = self._update(lambda known: -abs(known), furthest)
        if furthest < 0:
            self._meeting = -furthest + 2
            self._is_settled = True

    def _update(self, change: Callable[[int], int], known: int = 0) -> int:
        """Apply an idempotent change to `furthest` atomically, and return the result.

        The value only grows until it is sealed, so the attempts are fewer than the quiet steps.
        """
        key = f"{self._prefix}/furthest"
        while True:
            known = int(self._store.compare_set(key, str(known or ""), str(change(known))))
            if change(known) == known:
                return known
