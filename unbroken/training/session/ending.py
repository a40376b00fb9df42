"""End a run: save its last step, and wait until that is durable.

On slow storage or in an outage, the wait is put off until the process exits or opens the run again.
The script's code after the training, such as its own save, then need not wait. Rank 0 also waits
briefly for the agent's upkeep: deleting old files, and the copy to `copy_to`.

A last checkpoint that cannot be stored is usually only a warning, because an attached job saves its
own result. In these cases, the job waits as in any outage, and then exits with 5:

- The script relies on our saves, and so has no other copy of its result.
- The checkpoint is a milestone.
- It does not reach `copy_to`. The node's disk may go with the job.

An attached job waits for the last two at its exit, when it has saved its own model.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from unbroken.agent.client import AgentClient
from unbroken.core.errors import GaveUp, SaveFailed, UnbrokenError
from unbroken.core.last_writes import leave_write, take_write_back
from unbroken.core.limits import COPY_WAIT_S, PERSIST_TIMEOUT_S, REMOVAL_WAIT_S
from unbroken.core.log import logger, print_refusal
from unbroken.core.options.intervals import to_seconds_or_number
from unbroken.core.options.settings import early_option
from unbroken.core.ports import Clock
from unbroken.core.protocol.messages import Status, StatusReply
from unbroken.core.restarts.restart_policy import OUTAGE_S
from unbroken.training.collectives.exchange import ExchangeFailed
from unbroken.training.collectives.turned_off import has_turned_off
from unbroken.training.connections import Connections
from unbroken.training.session.checkpointer import Checkpointer
from unbroken.training.settings import RunSettings
from unbroken.worker.attach.trainings import may_train_plain

_waits: dict[tuple[int, str], Callable[[bool], None]] = {}
"""The waits that are left to the exit, by process id and run, so that a forked child runs none."""

_LOOK_S = 0.1
_REMOVAL_LOOK_S = 0.05
_QUIET_S = 2.0


def finish_last_write(run_key: str, *, is_exit: bool = False) -> None:
    """Wait for a run's last checkpoint, if `Ending` has put that off.

    Call at the exit, and before this process opens the same run again.
    """
    take_write_back(run_key)
    if (wait := _waits.pop((os.getpid(), run_key), None)) is not None:
        wait(is_exit)


def exit_if_given_up(end: Callable[[], None]) -> None:
    """Run an exit handler. Python would only print its GaveUp, and exit with 0."""
    try:
        end()
    except GaveUp as error:
        print_refusal(str(error))
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()
        os._exit(error.exit_code)


def _not_stored(why: str) -> GaveUp:
    return GaveUp(
        f"the training has ended, but {why}. Older checkpoints are untouched. Repair the cause, "
        "and run the same command again"
    )


class Ending:
    """Saves a run's last step, and waits until it is durable. Other ranks may not be closing."""

    def __init__(
        self,
        settings: RunSettings,
        connections: Connections,
        checkpointer: Checkpointer,
        run_key: str,
    ) -> None:
        self._settings = settings
        self._connections = connections
        self._checkpointer = checkpointer
        self._snapshots = checkpointer.snapshots
        self._persistence = checkpointer.persistence
        self._run_key = run_key
        self._is_first_rank = connections.exchange.rank == 0

    def close(self, step: int, timeout_s: float = PERSIST_TIMEOUT_S, *, whole: bool = True) -> None:
        """Save the state if it is consistent (`whole`), wait for it, and report failed saves."""
        connections = self._connections
        checkpointer = self._checkpointer

        # It is too late to regroup, so any loss must end the waits below.
        if self._settings.policy.continues:
            connections.launcher.on_notice = lambda notice: connections.exchange.interrupt()
        if whole:
            with contextlib.suppress(ExchangeFailed):
                checkpointer.attach_group()
        whole = whole and checkpointer.has_slots

        # If a rank has turned unbroken off, the newest snapshot may lack that rank's state.
        may_lack_part = self._settings.is_followed and not self._persistence.is_durable()
        if may_lack_part and has_turned_off(connections.exchange):
            whole = False
            self._snapshots.stop_expecting()

        checkpointer.tuner.close()
        try:
            self._persistence.settle(wait=True)
            if whole:
                self._save_last_step(timeout_s)
                self._finish(step, timeout_s)
            else:
                self._wait_for_checkpoint(timeout_s)
        finally:
            checkpointer.leave(is_end=True)

    def _save_last_step(self, timeout_s: float) -> None:
        checkpointer = self._checkpointer
        persistence = self._persistence

        # Replacing the agent takes all ranks.
        is_alone = self._connections.exchange.world_size == 1
        if is_alone and not persistence.is_durable():
            persistence.replaces_agent()
        checkpointer.snapshot(milestone=False, wait_s=timeout_s)

        # The agent may also die during this very write.
        patience_s = checkpointer.patience_s(timeout_s)
        if is_alone and not persistence.is_durable(patience_s) and persistence.replaces_agent():
            checkpointer.snapshot(milestone=False, wait_s=timeout_s)

    def _finish(self, step: int, timeout_s: float) -> None:
        """Wait for the last checkpoint, now or at the exit, and journal the end."""
        link = self._connections.link
        if self._leaves_write_to_exit(timeout_s):
            self._checkpointer.journal.end()  # the agent then cancels an older write
            self._leave_to_exit(link)
            return

        # An attached job saves its own result, so it does not depend on our last checkpoint.
        is_optional = may_train_plain(self._settings.directory)
        if not is_optional:
            self._require_stored(link, timeout_s)
        self._wait_for_checkpoint(timeout_s)
        self._checkpointer.protection.review(step, last=True)
        lack = self._wait_for_upkeep(link, timeout_s)
        self._checkpointer.journal.end()
        if lack:
            logger.warning(lack)
        last = self._snapshots.pending
        if lack or (is_optional and last and last.milestone and not link.has_committed(*last)):
            self._leave_to_exit(link)

    def _leave_to_exit(self, link: AgentClient) -> None:
        """Keep the link to the agent, and wait for the last checkpoint when the process exits."""
        self._connections.watchdog.stop()
        link, key = link.hand_off(), (os.getpid(), self._run_key)
        _waits[key] = partial(self._wait_at_exit, link)
        atexit.register(exit_if_given_up, partial(finish_last_write, self._run_key, is_exit=True))
        leave_write(self._run_key, partial(self._wait_until_stored, link))

    def _require_stored(self, link: AgentClient, timeout_s: float) -> None:
        """Raise GaveUp if the script's result cannot be stored.

        A job that is asked to stop does not wait for an outage, and its exit code is not 0 anyway.
        """
        checkpointer, last = self._checkpointer, self._snapshots.pending
        if checkpointer.is_stopping:
            return
        problem = checkpointer.protection.problem if checkpointer.num_unsaved else None
        is_awaited = self._is_first_rank and last is not None and not link.has_committed(*last)
        if not (problem or is_awaited):
            return
        if problem is not None:
            raise _not_stored(f"its last step is not saved: {problem.reason}")
        assert last is not None
        try:
            link.wait_for_step(last.step, timeout_s, milestone=last.milestone)
        except SaveFailed:
            self._connections.watchdog.stop()
            try:
                link.write_again(last.step, _outage_s(), milestone=last.milestone)
            except SaveFailed as error:
                raise _not_stored(str(error)) from error

    def _wait_for_checkpoint(self, timeout_s: float) -> None:
        self._connections.link.settle(self._snapshots.pending, timeout_s, aloud=self._is_first_rank)

    def _leaves_write_to_exit(self, timeout_s: float) -> bool:
        """Return True if the wait for the last checkpoint is put off until the exit.

        That is so if its write takes longer than `Checkpointer.patience_s`, or has met an outage
        and must be repeated.
        """
        pending = self._snapshots.pending
        patience_s = self._checkpointer.patience_s(timeout_s)
        if pending is None or patience_s >= timeout_s:
            return False
        if self._persistence.is_durable(patience_s):
            return False
        link = self._connections.link
        is_retried = link.has_met_outage(*pending) and not may_train_plain(self._settings.directory)
        return link.lost is None and (is_retried or not link.knows_outcome(*pending))

    def _wait_until_stored(self, link: AgentClient) -> None:
        last = self._snapshots.pending
        if (last and last.milestone) or not may_train_plain(self._settings.directory):
            self._require_stored(link, PERSIST_TIMEOUT_S)
        link.settle(last, PERSIST_TIMEOUT_S, aloud=False)

    def _wait_at_exit(self, link: AgentClient, is_exit: bool) -> None:
        """Wait for the last checkpoint and, at the exit, for its copy in `copy_to`.

        If the process opens the run again instead, its agent goes on copying.
        """
        with contextlib.closing(link):
            self._wait_until_stored(link)
            if not self._wait_for_upkeep(link, PERSIST_TIMEOUT_S) or not is_exit:
                return
            if lack := wait_for_copy(link, self._settings.clock, _outage_s(), through_outage=True):
                raise GaveUp(
                    f"the training has ended, but {lack}. The run folder has that checkpoint. "
                    "Repair the cause, and run the same command again"
                )

    def _wait_for_upkeep(self, link: AgentClient, timeout_s: float) -> str:
        """Wait briefly until old checkpoints are deleted and the last one is copied, except after a
        stop request. Returns why it is not copied, or "".
        """
        if not self._is_first_rank or self._checkpointer.is_stopping:
            return ""
        clock = self._settings.clock
        wait_for_removal(link, clock, min(timeout_s, REMOVAL_WAIT_S))
        if not self._settings.config.copies_to:
            return ""
        return wait_for_copy(link, clock, min(timeout_s, COPY_WAIT_S))


def wait_for_removal(link: AgentClient, clock: Clock, timeout_s: float) -> None:
    """Wait until the files of expired checkpoints are gone, so that the script can measure, copy or
    move the folder.
    """
    deadline_s = clock.monotonic() + timeout_s
    with suppress(OSError, UnbrokenError):
        while link.lost is None and clock.monotonic() < deadline_s:
            if not link.ask(Status(), StatusReply, timeout_s)[0].facts.get("removing"):
                return
            clock.sleep(_REMOVAL_LOOK_S)


def wait_for_copy(
    link: AgentClient, clock: Clock, timeout_s: float, *, through_outage: bool = False
) -> str:
    """Wait until the newest checkpoint is copied, or until that has failed.

    Returns why it is not in the copy, or "". A lost agent cannot tell, and gives "" too.
    """
    began_s, is_told = clock.monotonic(), False
    try:
        while link.lost is None:
            facts = link.ask(Status(ends=True), StatusReply)[0].facts.get("copy", {})
            is_retried = through_outage and facts.get("error") and not facts.get("is_refused")
            waited_s = clock.monotonic() - began_s
            if not (facts.get("is_wanted") or is_retried) or waited_s >= timeout_s:
                return _lack(facts)
            if waited_s >= _QUIET_S and not is_told:
                is_told = True
                logger.info(
                    f"waiting up to {timeout_s:g} s for the last checkpoint to be in {facts['to']}"
                )
            clock.sleep(_LOOK_S)
    except (OSError, UnbrokenError):
        pass
    return ""


def _lack(facts: dict[str, Any]) -> str:
    if not (facts.get("is_wanted") or facts.get("error")):
        return ""
    step = facts.get("last_step")
    there = "none is" if step is None else f"the newest there is of step {step}"
    cause = facts.get("error") or "it is still being copied"
    return f"the last checkpoint is not in {facts['to']}, {there}: {cause}"


def _outage_s() -> float:
    given = early_option("launch", "outage_timeout_s")
    return OUTAGE_S if given is None else to_seconds_or_number(given)
