"""Build the alerts about events of a job, such as a recovery or a failure of its `copy_to` copy.

An alert about an event has the key `event`, such as "recovered". An alert about a problem has none.
"""

from __future__ import annotations

import math
from typing import Any

from msgspec.structs import asdict

from unbroken.core.ports import Clock
from unbroken.core.protocol.copy_failure import CopyFailure
from unbroken.core.readable.amounts import counted
from unbroken.diagnosis.causes import Cause
from unbroken.health.alerts.delivery import Destination
from unbroken.health.alerts.outbox import notify

RECOVERY_GAP_S = 900.0
"""The shortest time between two alerts about recoveries. Restarts in between share one alert."""


def event_alert(event: str, text: str, run: str | None, clock: Clock) -> dict[str, Any]:
    """Return an alert with the keys that those about problems have, and `event`."""
    return {
        "event": event,
        "text": text,
        "severity": "failing" if event == "failed" else "healthy",
        "nodes": [],
        "snapshot": False,
        "widespread": False,
        "time": clock.utc(),
        "run": run,
    }


def copy_alert(news: CopyFailure, run: str | None, clock: Clock) -> dict[str, Any]:
    """Return the alert that the `copy_to` copy has failed (a problem) or works again (an event)."""
    alert = event_alert("copy_recovered", str(news), run, clock) | {"copy_failure": asdict(news)}
    if not news.is_over:
        del alert["event"]
        alert["severity"] = "failing" if news.is_refused else "suspect"
    return alert


class RecoveryAlerts:
    """Sends "Recovered after 2 restarts" once training runs again.

    The launcher calls `restarted` after each failure. It calls `resumed` if `is_due` and training
    runs, so a job that fails again at once sends no alert.
    """

    def __init__(self, destination: Destination | None, clock: Clock) -> None:
        self._destination = destination
        self._clock = clock
        self._cause: Cause | None = None
        self._num_restarts = 0
        self._told_s = -math.inf

    @property
    def is_due(self) -> bool:
        """True if there is a restart to tell of, and the last alert is old enough."""
        is_rested = self._clock.monotonic() - self._told_s >= RECOVERY_GAP_S
        return self._destination is not None and self._cause is not None and is_rested

    def restarted(self, cause: Cause) -> None:
        """Note that new workers have started after a failure."""
        self._cause = cause
        self._num_restarts += 1

    def resumed(self, run: str | None, step: int | None) -> None:
        """Send the alert. `step` is the one from which the workers have resumed, if known."""
        assert self._cause is not None
        text = f"Recovered after {counted(self._num_restarts, 'restart')}"
        if step is not None:
            text += f", and resumed from step {step:,}"
        label = "The cause" if self._num_restarts == 1 else "The last cause"
        text += f". {label}: {self._cause.text}"
        alert = event_alert("recovered", text, run, self._clock)
        notify(self._destination, alert | {"nodes": [self._cause.node] if self._cause.node else []})
        self._cause = None
        self._num_restarts = 0
        self._told_s = self._clock.monotonic()
