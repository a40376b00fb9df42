"""Tell `health_notify` when a launch has finished, stopped or failed, and the journal why it has
given up.

Only node 0 sends it. The text is, for example, "Finished after 2:03:10."
"""

from __future__ import annotations

import contextlib
import os

import msgspec

from unbroken.cluster.launcher.progress import ProgressMonitor
from unbroken.cluster.outcome import Outcome
from unbroken.core.errors import NoCheckpoint, Refused
from unbroken.core.journal.events import GAVE_UP
from unbroken.core.launch.trial import trial_in_force
from unbroken.core.options.settings import in_force
from unbroken.core.ports import Clock, SystemClock, environment
from unbroken.core.readable.amounts import counted
from unbroken.diagnosis.causes import GiveUpReport
from unbroken.health.alerts.delivery import Destination
from unbroken.health.alerts.job_events import event_alert
from unbroken.health.alerts.outbox import flush, notify
from unbroken.health.job.alerts import Alert
from unbroken.health.options import HealthOptions, health_options
from unbroken.launch_options import LAUNCH

EXIT_WAIT_S = 15.0
CTRL_C_WAIT_S = 3.0
"""How long a launcher waits for its remaining alerts: at its end, and after Ctrl-C."""

END_TELLER_VARIABLE = "UNBROKEN_END_TELLER_PID"
"""The pid of the launcher that sends the alert. Launchers inside its command send none."""


def events_destination(options: HealthOptions | None) -> Destination | None:
    """Return where the job's events go, or None if nobody wants them.

    `unbroken check` kills its jobs on purpose, so those jobs send no events.
    """
    if options is None or not options.wants_events or trial_in_force() is not None:
        return None
    return options.destination


class EndAlert:
    """Tells how a launch has ended, and waits for the launcher's other alerts.

    Create it before the launch starts a process. A shell script may start several launchers and go
    on after them, so only the outermost one that has a destination tells.
    """

    def __init__(self) -> None:
        self._clock = SystemClock()
        self._started_s = self._clock.monotonic()
        self._destination: Destination | None = None
        pid = str(os.getpid())
        if environment(END_TELLER_VARIABLE, pid) == pid:
            with contextlib.suppress(ValueError, TypeError):  # the launch reports a bad setting
                self._destination = events_destination(options_in_force())
        if self._destination is not None:
            os.environ[END_TELLER_VARIABLE] = pid

    def send(self, outcome: Outcome) -> None:
        """Call last, when the checkpoint that the alert names is written."""
        # The outcome's own time may be that of the launcher inside a shell script.
        end = describe_end(outcome, self._clock.monotonic() - self._started_s)
        if outcome.node_index == 0 and end is not None:
            notify(self._destination, event_alert(*end, outcome.directory, self._clock))
        flush(CTRL_C_WAIT_S if outcome.end_signal == "SIGINT" else EXIT_WAIT_S)


def options_in_force() -> HealthOptions | None:
    """Read the monitor's options from the environment and unbroken.toml."""
    return health_options(in_force(LAUNCH))


def describe_end(outcome: Outcome, elapsed_s: float) -> tuple[str, str] | None:
    """Return the event and the text for a launch's end, or None if `announce` has alerted."""
    minutes, seconds = divmod(round(elapsed_s), 60)
    hours, minutes = divmod(minutes, 60)
    after = f"after {hours}:{minutes:02}:{seconds:02}"
    if outcome.restarts:
        after += f" and {counted(outcome.restarts, 'restart')}"
    if outcome.end_signal is not None or outcome.is_over_budget:
        return "stopped", f"Stopped {after}: {outcome.reason}."
    if not outcome.exit_code:
        return "finished", f"Finished {after}."
    if outcome.gave_up is None:
        return "failed", f"Ended with exit code {outcome.exit_code} {after}: {outcome.reason}"
    return None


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
