"""Follow a snapshot until it is durable, and replace the agent if it is lost on the way.

The newest snapshot for storage is the *pending*, or *expected*, one. The agent reports its
*outcome*: a commit or a failure. To *stop expecting* it means that nothing waits for that.
"""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Callable

from unbroken.agent.client import AgentClient
from unbroken.core.errors import SaveFailed, SaveWarning, StepLost, UnbrokenError
from unbroken.core.journal.events import SNAPSHOT_SKIPPED
from unbroken.core.ports import position
from unbroken.core.protocol.unprotected import STORAGE
from unbroken.training.collectives.exchange import ExchangeFailed
from unbroken.training.collectives.turned_off import has_turned_off
from unbroken.training.connections import Connections
from unbroken.training.progress import Counters
from unbroken.training.session.generation import Generation
from unbroken.training.session.step_journal import StepJournal
from unbroken.training.snapshots.protection import Protection
from unbroken.training.snapshots.snapshotter import Snapshotter


class Persistence:
    """Lets `Checkpointer` and `Ending` wait for the agent's writes, and replace a lost agent.

    Args:
        reattach: Opens a generation with another agent, and keeps the live state.
    """

    def __init__(
        self,
        connections: Connections,
        counters: Counters,
        snapshots: Snapshotter,
        journal: StepJournal,
        protection: Protection,
        *,
        reattach: Callable[[], Generation],
    ) -> None:
        self._connections = connections
        self._counters = counters
        self._snapshots = snapshots
        self._journal = journal
        self._protection = protection
        self._open_next = reattach

    @property
    def has_saved_step(self) -> bool:
        """True if the newest snapshot for storage is of the current step."""
        return self._snapshots.saved_step == self._counters.step

    @property
    def _link(self) -> AgentClient:
        return self._connections.link

    # Waiting for a checkpoint

    def settle(self, *, wait: bool) -> None:
        """Collect the outcome of a background copy, and journal it as skipped if it has failed."""
        step = self._snapshots.saved_step
        if not self._snapshots.settle(wait=wait):
            self._journal.add_event(SNAPSHOT_SKIPPED.record(step, {}))

    def is_durable(self, wait_s: float = 0.0) -> bool:
        """Return True if the current step is on disk, waiting up to `wait_s`."""
        self._link.poll()
        if not self.has_saved_step:
            return False
        self.await_outcome(wait_s)
        pending = self._snapshots.pending
        return pending is None or self._link.has_committed(*pending)

    def await_outcome(self, wait_s: float) -> None:
        """Like `wait_for_pending`, but a failure is no error."""
        if wait_s:
            with contextlib.suppress(SaveFailed):  # the end of the run reports it
                self.wait_for_pending(wait_s)

    def wait_for_pending(self, wait_s: float) -> None:
        """Wait for the expected checkpoint, if there is one. Raises SaveFailed."""
        if pending := self._snapshots.pending:
            self._link.wait_for_step(pending.step, wait_s, milestone=pending.milestone)

    def drops_incomplete_snapshot(self) -> bool:
        """Stop expecting a checkpoint, and return True, if only some ranks have this snapshot.

        Call on all ranks. The others would otherwise wait for a commit that cannot come.
        """
        try:
            answers = set(self._connections.exchange.share(self.has_saved_step, bool))
        except ExchangeFailed:
            # A rank that has turned unbroken off stays connected, so no outcome would come.
            if has_turned_off(self._connections.exchange):
                self._snapshots.stop_expecting()
                raise
            # A rank has exited, and the agent fails the checkpoint with that rank's error.
            return False
        if len(answers) == 1:
            return False
        self._snapshots.stop_expecting()
        return True

    # Another agent or generation

    def replaces_agent(self) -> bool:
        """Replace the agent and return True if any rank has lost it.

        Call on all ranks. An unresponsive agent is not replaced.
        """
        link = self._link
        has_died = link.lost is not None and not link.is_silent

        # The launcher handles a rank that has exited early. The existing snapshots are not
        # affected.
        with contextlib.suppress(ExchangeFailed):
            if any(self._connections.exchange.share(has_died, bool)):
                self.reattach()
                self._snapshots.count_as_saved(-1)
                return True
        return False

    def reattach(self) -> None:
        """Start a new agent and generation.

        If that fails, continue training without saving for now.

        Raises:
            StepLost: An earlier step's milestone has gone with the old agent.
        """
        has_lost_agent = self._link.lost is not None
        try:
            plan = self._open_next().plan
        except (UnbrokenError, OSError) as error:
            warnings.warn(
                f"no agent could be started, nothing is saved for now: {error}",
                SaveWarning,
                stacklevel=4,
            )
            self._protection.reject(
                self._counters.step, f"no agent could be started: {error}", STORAGE
            )
            return
        milestone_step = self._snapshots.milestone_step
        if has_lost_agent and plan.step < milestone_step < self._counters.step:
            self._snapshots.stop_expecting()
            raise StepLost(
                f"the node agent has gone before it had stored the milestone of step "
                f"{milestone_step}. A restart from step {plan.step} takes it again"
            )
        self._journal.continue_in(plan)
        self._snapshots.move(self._link, plan.generation)
        position[1] = plan.generation
