"""Hold a restart back until the stopped workers have released their devices.

A driver may need seconds to free a killed worker's device memory. A new worker that started at once
would fail for lack of memory, and use up another restart.
"""

from __future__ import annotations

from msgspec.structs import replace

from unbroken.cluster.launcher.surroundings import Surroundings
from unbroken.cluster.pool.leftovers import Leftovers
from unbroken.core.restarts.board import Waiting, subject_of
from unbroken.core.restarts.failures import Failure
from unbroken.core.restarts.restart_policy import RELEASE_S

POLL_S = 0.25
QUIET_S = 2.0
"""A shorter wait is not worth a message."""

KNOWN_FAULT_S = 30.0
"""Replaces RELEASE_S after a failure of a device or disk, which may never let a process go."""


class Release:
    """The wait between stopping a node's workers and starting new ones, until the driver has freed
    their device memory. Its time counts against no device and no node.

    Attributes:
        failure: What has stopped the workers. Only a process that outlasts the wait changes it.
        waiting: What the job's views show, once the wait is long enough.
    """

    def __init__(self, leftovers: Leftovers, failure: Failure, around: Surroundings) -> None:
        self.failure = failure
        self.waiting: Waiting | None = None
        self._leftovers = leftovers
        self._say = around.say
        self._now = around.clock.monotonic
        self._began_s = self._now()
        self._limit_s = KNOWN_FAULT_S if failure.broken or failure.kind == "storage" else RELEASE_S

    def is_over(self) -> bool:
        """Return True once nothing is held any more, or the limit is reached."""
        held = self._leftovers.describe()
        lasted_s = self._now() - self._began_s
        if held and lasted_s >= self._limit_s:
            self._give_up(held)
            return True
        if held and self.waiting is None and lasted_s >= QUIET_S:
            subject = subject_of("device_memory")
            self.waiting = Waiting(subject=subject, error=held, lasted_s=0, limit_s=self._limit_s)
            self._say(f"waiting up to {self._limit_s:.0f} s for {subject}: {held}")
        if not held and self.waiting is not None:
            self._say(f"the devices are free after {lasted_s:.0f} s")
        return not held

    def _give_up(self, held: str) -> None:
        """End the wait. A worker that cannot be killed marks the node as broken.

        Occupied memory alone does not, because it may be another program's.
        """
        self._say(f"after {self._limit_s:.0f} s, {held}")
        failure = self.failure
        if self._leftovers.processes() and failure.kind != "storage":
            # It keeps its device's memory until the node is rebooted.
            summary = f"{failure.summary or failure.error} (a worker cannot be killed)"
            self.failure = replace(failure, broken="node", summary=summary)
