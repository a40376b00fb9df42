"""Report a network outage between launchers during which the workers keep running.

Each launcher prints when the link goes down and comes back. Node 0 then journals the outage.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from msgspec.structs import asdict

from unbroken.cluster.launcher.progress import ProgressMonitor
from unbroken.cluster.leader.job_state import JobState, NodeState, Silence
from unbroken.core.journal.events import LINK_DOWN
from unbroken.core.ports import Clock
from unbroken.core.protocol.messages import Fallback
from unbroken.core.restarts.silence import LinkDown

REPEAT_S = 5.0
"""How often the agent is told the cost of a restart, because the agent may have been replaced."""


class LinkOutages:
    """Follows the job's `silence`. Only the launcher of rank 0 talks to its agent."""

    def __init__(self, monitor: ProgressMonitor, clock: Clock, say: Callable[[str], None]) -> None:
        self._monitor = monitor
        self._now = clock.monotonic
        self._say = say
        self._silence: Silence | None = None
        self._since_s = 0.0
        self._after = 0
        self._restart_s: float | None = None
        self._told_s = -math.inf

    def follow(self, job: JobState | None, node: NodeState) -> None:
        """Call with each state of the job that this launcher hears."""
        is_kept = (
            job is not None and job.phase in ("running", "resizing") and job.round == node.round
        )
        if job is None or not is_kept or node.status != "running":
            self._silence = None  # the restart has its own record
            return
        if node.index == 0:  # the leader decides about a silence that it sees
            self._tell_watchdog(job.restart_s if job.silence is None else None)
        before, self._silence = self._silence, job.silence
        if job.silence is not None and before is None:
            self._since_s = self._now() - job.silence.lasted_s
            self._after = self._monitor.progress().applied or 0
            self._say(f"{job.silence.waiting}. The workers keep running")
        elif job.silence is None and before is not None:
            seconds = round(self._now() - self._since_s, 1)
            self._say(f"{before.link} is back after {seconds:.0f} s")
            if node.index == 0:
                down = LinkDown(link=before.link, seconds=seconds, after=self._after)
                self._monitor.note(LINK_DOWN, {}, asdict(down))

    def _tell_watchdog(self, restart_s: float | None) -> None:
        """Send the cost of going on without one node, on which the hang watchdog bases its wait."""
        is_due = restart_s is not None and self._now() - self._told_s > REPEAT_S
        if is_due or restart_s != self._restart_s:
            self._monitor.send(Fallback(restart_s=restart_s))
            self._restart_s, self._told_s = restart_s, self._now()
