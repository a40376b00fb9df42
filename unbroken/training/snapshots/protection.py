"""Tell the user at once when snapshots are being rejected, and stop the run if it was asked to
(I21).

A run is *unprotected* if its newest steps cannot be saved, as when the state holds a value that
cannot be stored. A worker logs the problem and reports it to the agent. The agent journals it and
shows it to `status`, the dashboard, the health monitor and the launcher, until a later checkpoint
is committed.
"""

from __future__ import annotations

from msgspec.structs import asdict

from unbroken.core.errors import GaveUp
from unbroken.core.interpreter.optional_part import REPORT
from unbroken.core.journal.events import UNPROTECTED
from unbroken.core.log import logger
from unbroken.core.protocol.messages import Failed
from unbroken.core.protocol.unprotected import STORAGE, Unprotected
from unbroken.training.connections import Connections
from unbroken.training.settings import RunSettings

MAX_REASON_CHARS = 1000

UNSTORABLE = "Nothing is saved until that value is replaced or left out"
NO_MEMORY = "Check the job's memory limit and the free space of the run folder"
RETRIED = f"Training continues, and later snapshots are still tried. {REPORT}"
DIVERGED = "Make sure that all ranks reduce their gradients and apply the same update"


class Protection:
    """Watches the outcomes of one rank's snapshots. Uses no collectives.

    Args:
        base_step: The step that this generation began with.

    Attributes:
        problem: Why the newest steps cannot be saved, or None.
    """

    def __init__(self, settings: RunSettings, connections: Connections, base_step: int) -> None:
        self._settings = settings
        self._connections = connections
        self._base_step = base_step
        self.problem: Unprotected | None = None
        self._newest_failure: Failed | None = next(reversed(connections.link.failures), None)
        self._unconfirmed: tuple[Failed, int] | None = None
        """A failure that the agent has reported, and the step at which this rank heard of it."""

    def reject(self, step: int, reason: str, remedy: str) -> None:
        """Report that the state of `step` cannot be saved."""
        link, is_new = self._connections.link, self.problem is None
        since = self._base_step if link.committed is None else link.committed.step
        self.problem = Unprotected(
            since=since, step=step, reason=reason[:MAX_REASON_CHARS].rstrip("."), remedy=remedy
        )
        if is_new or self._connections.exchange.rank == 0:
            logger.warning(self.problem)
        if link.lost is None:
            # If the agent is gone, the log still has it, and the next snapshot tries a new agent.
            link.send_note(UNPROTECTED.name, asdict(self.problem))

    def review(self, step: int, *, last: bool) -> None:
        """Take in the agent's news at the boundary of `step`."""
        if self._connections.exchange.rank == 0:  # all ranks hear the same from the agent
            self._review_failures(step, last=last)
        committed = self._connections.link.committed
        if (
            self.problem is not None
            and committed is not None
            and committed.step >= self.problem.step
        ):
            self.problem = None
            if self._connections.exchange.rank == 0:
                logger.info(f"protected again: step {committed.step} is committed")

    def stop_if_asked(self) -> None:
        """Raise GaveUp if the run is not protected and must not continue so."""
        if self.problem is not None and self._settings.config.if_unprotected == "stop":
            raise GaveUp(str(self.problem))

    def _review_failures(self, step: int, *, last: bool) -> None:
        """Report a failed save once the job has made another step, or at the `last` boundary."""
        link = self._connections.link
        newest = next(reversed(link.failures), None)
        if self._unconfirmed is None and newest is not None and newest != self._newest_failure:
            self._newest_failure = newest
            self._unconfirmed = (newest, step)
        if self._unconfirmed is None:
            return

        # A save also fails when a rank dies or its memory is corrupt. The job then recovers instead
        # of finishing another step.
        failure, heard_at = self._unconfirmed
        if step == heard_at and not last:
            return
        self._unconfirmed = None
        # The failure no longer matters if its snapshot was retaken, or a commit has followed.
        is_settled = failure not in link.failures or link.has_committed(failure.step, False)
        if not (failure.poisoned or failure.fenced or failure.abandoned or is_settled):
            self.reject(failure.step, failure.text, DIVERGED if failure.diverged else STORAGE)
