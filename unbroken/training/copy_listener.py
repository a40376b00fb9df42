"""Log the agent's messages about the run's copy, the second location that `copy_to` names."""

from __future__ import annotations

import contextlib
import os
import threading

from unbroken.agent.client import AGENT_ERRORS, STATUS_TIMEOUT_S, AgentClient
from unbroken.core.limits import REPLY_TIMEOUT_S
from unbroken.core.protocol.messages import Hello
from unbroken.training.settings import RunSettings


class CopyListener:
    """A thread on rank 0 that logs those messages, whatever the training thread is doing.

    It sleeps on a connection of its own, so a step pays nothing for it.
    """

    def __init__(self, settings: RunSettings) -> None:
        self._settings = settings
        self._pid = os.getpid()
        self._listening: tuple[AgentClient, threading.Thread] | None = None

    def start(self, agent_id: str) -> None:
        """Listen to this agent, if `copy_to` is set. Call again if the agent may have changed."""
        settings = self._settings
        if not settings.config.copies_to:
            return
        if self._listening is not None and self._listening[0].agent_id == agent_id:
            return
        self.stop()
        self._pid = os.getpid()
        with contextlib.suppress(*AGENT_ERRORS):  # the session reports the loss of its agent
            link = AgentClient.open(
                settings.directory,
                Hello(role="observer", pid=self._pid, tells_user=True),
                settings.clock,
                start=False,
                lineage=settings.config.lineage,
            )
            thread = threading.Thread(
                target=_listen, args=(link,), name="unbroken-copy-news", daemon=True
            )
            thread.start()
            self._listening = link, thread

    def stop(self) -> None:
        """Disconnect, so that the agent sends its news to the launcher."""
        if self._listening is not None and os.getpid() == self._pid:  # a forked child shares it
            link, thread = self._listening
            link.close()
            thread.join(STATUS_TIMEOUT_S)
        self._listening = None


def _listen(link: AgentClient) -> None:
    with contextlib.suppress(*AGENT_ERRORS):
        while link.lost is None:
            with contextlib.suppress(TimeoutError):
                link.expect((), REPLY_TIMEOUT_S)  # it logs the news while it waits
