"""Queue alerts, and send them from a thread with pauses and retries.

No caller waits for a receiver, except in `flush` before its process exits.
"""

from __future__ import annotations

import threading
import time
from typing import Any

from unbroken.core.log import logger
from unbroken.core.redaction import hide_in_values
from unbroken.health.alerts.delivery import Destination, Undelivered, deliver
from unbroken.health.alerts.services import MAX_TEXT_BYTES, message_text

CHAT_GAP_S = 7.0
"""The time between two messages to a chat. Alerts that arrive meanwhile share the next message.

DingTalk and WeCom allow 20 messages a minute, and both the launcher and its monitor send.
"""

MIN_GAP_S = 1.0
"""Slack allows one message a second. This also holds for the last messages of a process."""

RETRY_PAUSES_S = (1.0, 5.0, 15.0, 60.0, 180.0, 420.0)
"""Together they outlast the 10 minutes for which DingTalk blocks a robot that has sent too much."""

LAST_RETRY_PAUSES_S = (1.0, 2.0)
"""The pauses while a process waits to exit."""

MAX_WAITING = 100


class Outbox:
    """The alerts for one destination, which are sent in order."""

    def __init__(self, destination: Destination) -> None:
        self._destination = destination
        self._is_chat = destination.service is not None
        self._changed = threading.Condition()
        self._waiting: list[dict[str, Any]] = []
        self._is_sending = False
        self._gap_s = CHAT_GAP_S if self._is_chat else 0.0
        self._pauses_s: tuple[float, ...] = RETRY_PAUSES_S
        self._num_failures = 0
        self._allowed_s = 0.0  # the earliest time at which the receiver accepts the next message
        self._due_s = 0.0  # the end of our own pause, which `close` cuts short

    def put(self, alert: dict[str, Any]) -> None:
        """Queue an alert, and return at once."""
        with self._changed:
            self._waiting.append(alert)
            if len(self._waiting) > MAX_WAITING:
                del self._waiting[0]
                logger.warning("health_notify is too far behind, and loses its oldest alert")
            if not self._is_sending:
                self._is_sending = True
                threading.Thread(target=self._run, name="alerts", daemon=True).start()

    def close(self, timeout_s: float) -> None:
        """Cut the pauses short, and wait until all alerts are delivered or given up."""
        deadline_s = time.monotonic() + timeout_s
        with self._changed:
            self._gap_s = self._due_s = 0.0
            self._pauses_s = LAST_RETRY_PAUSES_S
            self._num_failures = 0
            self._changed.notify_all()
            self._changed.wait_for(
                lambda: not self._is_sending or self._allowed_s > deadline_s, timeout_s
            )
            if self._is_sending:
                self._waiting.clear()
                self._pauses_s = ()
                self._changed.notify_all()
                logger.warning("health_notify failed: an alert was not delivered before the exit")

    def _run(self) -> None:
        while alerts := self._take_when_due():
            self._settle(alerts, deliver(self._destination, alerts))

    def _take_when_due(self) -> list[dict[str, Any]]:
        """Return the alerts of the next message. An empty list ends the thread."""
        with self._changed:
            while self._waiting:
                left_s = max(self._allowed_s, self._due_s) - time.monotonic()
                if left_s <= 0:
                    count = _num_fitting(self._waiting) if self._is_chat else 1
                    alerts = self._waiting[:count]
                    del self._waiting[:count]
                    return alerts
                self._changed.wait(left_s)
            self._is_sending = False
            self._changed.notify_all()
            return []

    def _settle(self, alerts: list[dict[str, Any]], failure: Undelivered | None) -> None:
        """Schedule the next attempt, and put the alerts back if it is a retry."""
        now_s = time.monotonic()
        with self._changed:
            asked_s = failure.retry_after_s if failure is not None else 0.0
            self._allowed_s = now_s + max(asked_s, MIN_GAP_S if self._is_chat else 0.0)
            if failure and failure.may_pass and self._num_failures < len(self._pauses_s):
                if self._num_failures == 0:
                    logger.warning("health_notify failed, and tries again: %s", failure.reason)
                self._due_s = now_s + max(self._gap_s, self._pauses_s[self._num_failures])
                self._num_failures += 1
                self._waiting[:0] = alerts
            else:
                if failure is not None:
                    logger.warning("health_notify failed: %s", failure.reason)
                self._due_s = now_s + self._gap_s
                self._num_failures = 0
            self._changed.notify_all()


def _num_fitting(alerts: list[dict[str, Any]]) -> int:
    """Return how many alerts from the start fit into one chat message. The first always does."""
    size = 0
    for count, alert in enumerate(alerts):
        size += len(message_text(alert).encode()) + len("\n\n")
        if count and size > MAX_TEXT_BYTES:
            return count
    return len(alerts)


_outboxes: dict[Destination, Outbox] = {}
"""All parts of a process share these, so that the pauses hold for them together."""


def notify(destination: Destination | None, alert: dict[str, Any]) -> None:
    """Queue an alert, if there is a destination. A failure is only logged."""
    if destination is not None:
        _outboxes.setdefault(destination, Outbox(destination)).put(hide_in_values(alert))


def flush(timeout_s: float) -> None:
    """Wait for this process's alerts. Call before it exits."""
    while _outboxes:
        _, outbox = _outboxes.popitem()
        outbox.close(timeout_s)
