"""Tell the journal and the webhook why a launch has ended without success."""

from __future__ import annotations

import msgspec

from unbroken.cluster.launcher.progress import ProgressMonitor
from unbroken.core.errors import NoCheckpoint, Refused
from unbroken.core.journal.events import GAVE_UP
from unbroken.core.ports import Clock
from unbroken.diagnosis.causes import GiveUpReport
from unbroken.health.alerts.delivery import Destination
from unbroken.health.alerts.outbox import notify
from unbroken.health.job.alerts import Alert


def announce(
    gave_up: GiveUpReport,
    exit_code: int,
    monitor: ProgressMonitor,
    target: Destination | None,
    clock: Clock,
) -> None:
    """Journal that the launcher has given up, and send an alert to `target` (`health_notify`).

    Call on one node, while the agent still runs.
    """
    facts = msgspec.to_builtins(gave_up)
    # After these exit codes the run may belong to another job, so its journal is left alone.
    if exit_code not in (NoCheckpoint.exit_code, Refused.exit_code):
        monitor.note(GAVE_UP, {"end": clock.monotonic()}, facts)
    if target:
        nodes = [gave_up.cause.node] if gave_up.cause and gave_up.cause.node else []
        alert = Alert(f"{gave_up.text} {gave_up.remedy}".strip(), "failing", nodes, snapshot=False)
        notify(
            target,
            msgspec.to_builtins(alert)
            | {"gave_up": facts, "time": clock.utc(), "run": monitor.directory},
        )
