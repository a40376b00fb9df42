"""Run the slow work of a start in a thread, while the agent's event loop keeps serving its clients.

For example, rank 0 asks which step to load, and the newest checkpoint must first be downloaded from
`copy_to`. Until the answer is ready, rank 0 gets `Wait` messages with the progress, so that its
request does not time out.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from unbroken.agent.server import Client, Server
from unbroken.core.limits import TASK_NEWS_S
from unbroken.core.ports import Clock
from unbroken.core.protocol import messages as m

FIRST_NEWS_S = 1.0
"""Report progress after this many seconds."""

Say = Callable[[str], None]
"""Reports progress to the waiting client."""

Refusal = Callable[[Client, m.Message, Exception], m.Error]


@dataclass
class _Task:
    client: Client
    message: Any
    work: Callable[[Say], Any]
    then: Callable[[Client, Any, Any], None]
    text: str = "checking the run's copy"
    news_s: float = 0.0
    result: Any = None
    error: Exception | None = None
    thread: threading.Thread = field(init=False)

    def run(self) -> None:
        try:
            self.result = self.work(self._say)
        except Exception as error:  # noqa: BLE001
            # It is raised in the event loop, which reports it to the client.
            self.error = error

    def _say(self, text: str) -> None:
        self.text = text


class BackgroundTasks:
    """Runs the slow work behind rank 0's requests during a start, one task at a time.

    `StartHandler` calls `ask`, and the coordinator's event loop calls `turn`. If a restarted rank 0
    sends a request while a task runs, the new task starts when the running one ends.
    """

    def __init__(self, server: Server, clock: Clock, refusal: Refusal) -> None:
        self._server = server
        self._clock = clock
        self._refusal = refusal
        self._task: _Task | None = None
        self._next: _Task | None = None

    @property
    def is_under_way(self) -> bool:
        """True while a task is running."""
        return self._task is not None

    def ask(
        self,
        client: Client,
        message: Any,
        work: Callable[[Say], Any],
        then: Callable[[Client, Any, Any], None],
    ) -> None:
        """Run `work` in a thread, then call `then(client, message, result)` in the event loop to
        answer the client.
        """
        task = _Task(client, message, work, then)
        if self._task is None:
            self._begin(task)
        else:
            self._next = task

    def turn(self) -> None:
        """Reply to the client if the task is done; otherwise send periodic progress messages."""
        task = self._task
        if task is None:
            return
        if task.thread.is_alive():
            if self._clock.monotonic() >= task.news_s:
                task.news_s = self._clock.monotonic() + TASK_NEWS_S
                self._server.send((self._next or task).client, m.Wait(text=task.text))
            return
        self._task = None
        if self._next is not None:
            coming = self._next
            self._next = None
            self._begin(coming)
            return
        if self._server.worker(task.client.rank) is not task.client:  # it is gone
            return
        try:
            if task.error is not None:
                raise task.error
            task.then(task.client, task.message, task.result)
        except ConnectionError:
            return
        except Exception as error:  # noqa: BLE001
            # The client is told and may end; the agent must outlive any request (I9).
            self._server.send(task.client, self._refusal(task.client, task.message, error))

    def _begin(self, task: _Task) -> None:
        self._task = task
        task.news_s = self._clock.monotonic() + FIRST_NEWS_S
        task.thread = threading.Thread(target=task.run, name="background-task", daemon=True)
        task.thread.start()
