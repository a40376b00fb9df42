"""Tell the user when copying checkpoints to `copy_to` begins to fail, and when it works again.

The agent has no terminal, so it sends each line to a process of the job. During training, a thread
of rank 0 logs the line, even in the middle of a long step. Afterwards the launcher logs it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any

from msgspec.structs import replace

from unbroken.agent.server import Client, Server
from unbroken.core.journal.events import COPIED, COPY_FAILED, COPY_INCOMPLETE, COPY_REFUSED
from unbroken.core.journal.records import EventRecord
from unbroken.core.ports import Clock
from unbroken.core.protocol.copy_failure import NEWS_KEY, CopyFailure
from unbroken.core.protocol.messages import Note

MAX_NEWS = 8


class CopyNews:
    """Turns the events of the `Copier` into lines for the user, and into alerts.

    The coordinator calls `hear` and `tell` from its event loop.

    Attributes:
        failure: The current failure, or None while copying works.
    """

    def __init__(self, clock: Clock) -> None:
        self.failure: CopyFailure | None = None
        self._unalerted: deque[CopyFailure] = deque(maxlen=MAX_NEWS)
        self._clock = clock
        self._untold: deque[CopyFailure] = deque(maxlen=MAX_NEWS)
        self._listener: Client | None = None
        # The copier sets its error after the event, so an empty error alone proves no recovery.
        self._may_be_over = False

    def hear(self, events: Iterable[EventRecord], facts: Mapping[str, Any]) -> None:
        """Take in the copier's events, and the facts that were read after them."""
        for event in events:
            if event.name in (COPY_FAILED.name, COPY_REFUSED.name):
                self._failed(event)
            elif event.name == COPY_INCOMPLETE.name:
                self._add(self._news_of(event))
            elif event.name == COPIED.name:
                self._may_be_over = True
        if self.failure is None:
            return
        if facts["to"] != self.failure.to:  # a new start has another copy, or none
            self.failure = None
        elif facts["error"]:
            self._may_be_over = True
        elif self._may_be_over:
            self._add(replace(self.failure, is_over=True))

    def tell(self, server: Server) -> None:
        """Send the pending lines. A restarted rank 0 is told of the current failure again."""
        if not self._untold and self.failure is None:
            return
        listener = next((one for one in server if one.hello and one.hello.tells_user), None)
        if listener is not None and listener is not self._listener:
            self._listener = listener
            if self.failure is not None and not self._untold:
                self._untold.append(self.failure)
        client = listener or next((one for one in server if one.role == "launcher"), None)
        while client is not None and self._untold:
            news = self._untold[0]
            facts = {"text": str(news), "is_over": news.is_over}
            if not server.send(client, Note(name=NEWS_KEY, at={}, facts=facts)):
                return  # it has just gone, so the next turn tells another process
            self._untold.popleft()

    def take_for_alerts(self) -> list[CopyFailure]:
        """Return the failures and recoveries since the last call.

        An attached job has a health monitor for each of its nested launchers. The first to ask
        sends the alert.
        """
        news = list(self._unalerted)
        self._unalerted.clear()
        return news

    def _failed(self, event: EventRecord) -> None:
        self._may_be_over = False
        failure = self._news_of(event)
        # Skip a failure that differs only in its time, since each restart meets the same refusal.
        if self.failure is None or failure != replace(self.failure, time=failure.time):
            self._add(failure)

    def _news_of(self, event: EventRecord) -> CopyFailure:
        return CopyFailure(
            to=str(event.facts["to"]),
            reason=str(event.facts["reason"]),
            time=self._clock.utc(),
            is_refused=event.name == COPY_REFUSED.name,
            is_incomplete=event.name == COPY_INCOMPLETE.name,
        )

    def _add(self, news: CopyFailure) -> None:
        if not news.is_incomplete:
            self.failure = None if news.is_over else news
        self._unalerted.append(news)
        self._untold.append(news)
