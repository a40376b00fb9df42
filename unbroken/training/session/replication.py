"""At the end of a run, wait a limited time for the agent's background work: deleting old files, and
the copy to `copy_to`.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from unbroken.agent.client import AgentClient
from unbroken.core.errors import UnbrokenError
from unbroken.core.log import logger
from unbroken.core.ports import Clock
from unbroken.core.protocol.messages import Status, StatusReply

_LOOK_S = 0.1
_REMOVAL_LOOK_S = 0.05
_QUIET_S = 2.0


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
