"""End a run: save its last step, and wait until that is durable, or leave the wait to the exit of
the process.
"""

from __future__ import annotations

import contextlib
from functools import partial

from unbroken.agent.client import AgentClient
from unbroken.core.errors import SaveFailed
from unbroken.core.limits import COPY_WAIT_S, DRAIN_TIMEOUT_S, REMOVAL_WAIT_S
from unbroken.training.collectives.exchange import ExchangeFailed
from unbroken.training.collectives.turned_off import has_turned_off
from unbroken.training.progress import Counters
from unbroken.training.recovery.replication import wait_for_copy, wait_for_removal
from unbroken.training.session.context import RunContext
from unbroken.training.session.interval_tuner import SLOW_WRITE_S
from unbroken.training.session.last_write import wait_later
from unbroken.training.session.saver import Saver
from unbroken.training.session.step_journal import StepJournal


class Ending:
    """The last boundary of a run, and what follows it.

    Attributes:
        was_asked: A stop was requested at the last boundary, so time is short.
    """

    def __init__(
        self, context: RunContext, counters: Counters, saver: Saver, steps: StepJournal
    ) -> None:
        self._context = context
        self._counters = counters
        self._saver = saver
        self._steps = steps
        self._is_first_rank = context.exchange.rank == 0
        self.was_asked = False

    def replace_lost_agent(self, milestone: bool, *, wait: bool, may_defer: bool = False) -> bool:
        """Check for an agent failure at the final boundary, which no later step would reveal.

        Returns True if a new agent took over.

        Call on all ranks. Costs two small gathers.

        Args:
            milestone: The step is saved again as one.
            wait: First wait for the snapshot, as `close` would. Pass False if a stop has yet to be
                journalled.
            may_defer: On slow storage, that wait may be left to the exit.
        """
        saver = self._saver
        self._context.link.poll()
        if wait:
            saver.drops_incomplete_snapshot()
            wait_s = self._patience_s(DRAIN_TIMEOUT_S) if may_defer else DRAIN_TIMEOUT_S
            if wait_s:
                with contextlib.suppress(SaveFailed):  # `close` reports it
                    saver.wait_for_pending(wait_s)

        if not saver.replaces_agent():
            return False
        saver.snapshot(milestone=milestone, wait_s=DRAIN_TIMEOUT_S)
        return True

    def close(self, timeout_s: float, *, whole: bool) -> None:
        """See `Checkpointer.close`."""
        context = self._context
        saver = self._saver

        # It is too late to regroup, so any loss must end the waits below.
        if context.policy.continues:
            context.launcher.on_notice = lambda notice: context.exchange.interrupt()
        if whole:
            with contextlib.suppress(ExchangeFailed):
                saver.attach_group()
        whole = whole and saver.has_slots

        # If a rank has turned unbroken off, the newest snapshot may lack its part.
        if context.is_followed and not saver.is_durable() and has_turned_off(context.exchange):
            whole = False
            saver.pending = None

        saver.tuner.close()
        try:
            saver.settle(wait=True)
            if whole:
                self._save_last_step(timeout_s)
                self._finish(timeout_s)
            else:
                context.link.settle(saver.pending, timeout_s, aloud=self._is_first_rank)
        finally:
            saver.snapshots.close()
            saver.reporter.end()

    def _save_last_step(self, timeout_s: float) -> None:
        saver = self._saver

        # Replacing the agent takes all ranks, and the others may not be closing.
        can_replace_agent = self._context.exchange.world_size == 1
        if can_replace_agent and not saver.is_durable():
            saver.replaces_agent()
        saver.snapshot(milestone=False, wait_s=timeout_s)

        # The agent may also die during this very write.
        if (
            can_replace_agent
            and not saver.is_durable(self._patience_s(timeout_s))
            and saver.replaces_agent()
        ):
            saver.snapshot(milestone=False, wait_s=timeout_s)

    def _finish(self, timeout_s: float) -> None:
        """Wait for the last checkpoint, now or at the exit, and journal the end."""
        context = self._context
        if self._leaves_write_to_exit(timeout_s):
            self._steps.end()  # the agent then cancels an older write
            context.watchdog.stop()
            wait_later(context.run_key, partial(self._wait_at_exit, context.link.hand_off()))
            return

        context.link.settle(self._saver.pending, timeout_s, aloud=self._is_first_rank)
        self._saver.protection.review(self._counters.step, last=True)
        self._wait_for_upkeep(context.link, timeout_s)
        self._steps.end()

    def _patience_s(self, timeout_s: float) -> float:
        """Return how long the end of the loop may still wait for the last write.

        A script with its own loop has more to do after it.
        """
        can_defer = (
            self._context.is_followed and self._context.config.is_paced and not self.was_asked
        )
        if not can_defer:
            return timeout_s
        if self._saver.tuner.write_s > SLOW_WRITE_S:
            return 0.0
        left_s = self._saver.schedule.saved_s + SLOW_WRITE_S - self._context.clock.monotonic()
        return min(timeout_s, max(0.0, left_s))

    def _leaves_write_to_exit(self, timeout_s: float) -> bool:
        """Return True if the last snapshot is still being written when the script's patience is
        over.
        """
        pending = self._saver.pending
        patience_s = self._patience_s(timeout_s)
        if pending is None or patience_s >= timeout_s:
            return False
        if self._saver.is_durable(patience_s):
            return False
        link = self._context.link
        return link.lost is None and not link.knows_outcome(*pending)

    def _wait_at_exit(self, link: AgentClient) -> None:
        with contextlib.closing(link):
            link.settle(self._saver.pending, DRAIN_TIMEOUT_S, aloud=False)
            self._wait_for_upkeep(link, DRAIN_TIMEOUT_S)

    def _wait_for_upkeep(self, link: AgentClient, timeout_s: float) -> None:
        """Wait briefly until old checkpoints are deleted and the last one is copied, except after a
        stop request.
        """
        if not self._is_first_rank or self.was_asked:
            return
        clock = self._context.clock
        wait_for_removal(link, clock, min(timeout_s, REMOVAL_WAIT_S))
        if self._context.config.copies_to:
            wait_for_copy(link, clock, min(timeout_s, COPY_WAIT_S))
