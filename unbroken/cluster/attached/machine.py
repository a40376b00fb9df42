"""Holds a launcher's `State`, and runs the pure `rules.advance` on it under a lock."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterator

from unbroken.cluster.attached.events import Action, Event
from unbroken.cluster.attached.rules import advance
from unbroken.cluster.attached.state import State


class Machine:
    """Applies events from any thread, and queues their actions for the launcher's loop."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._actions: deque[Action] = deque()
        self._advancing = threading.Lock()

    @property
    def state(self) -> State:
        return self._state

    def apply(self, event: Event) -> None:
        with self._advancing:
            self._state, actions = advance(self._state, event)
            self._actions += actions

    def take_actions(self) -> Iterator[Action]:
        """Yield the queued actions, also those that are added meanwhile. Call in one thread."""
        while self._actions:
            yield self._actions.popleft()
