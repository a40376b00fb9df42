"""A rank's connections: to the other ranks, to its node's agent and to the launcher."""

from __future__ import annotations

from functools import cached_property

from unbroken.agent.client import AgentClient
from unbroken.core.protocol.messages import Status, StatusReply
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.copy_listener import CopyListener
from unbroken.training.recovery.nodes import Nodes
from unbroken.training.settings import RunSettings
from unbroken.training.stream_probe import stream_probe
from unbroken.training.watchdog_client import WatchdogClient
from unbroken.worker.link import LauncherLink, launcher_link


class Connections:
    """A rank's process group and its links to the agent and the launcher, in the current
    generation.

    A recovery replaces `exchange`, `nodes` and `link` one by one, so that a failed one can close
    them. Other code reads them at each use.
    """

    def __init__(self, settings: RunSettings) -> None:
        self._link: AgentClient | None = None
        self.use_group(Exchange(settings.device, settings.config.collective_timeout), settings)
        self.watchdog = WatchdogClient(
            settings.config.hang_timeout, settings.clock, probe=stream_probe(settings.device)
        )
        self.copy_listener = CopyListener(settings)

    @property
    def link(self) -> AgentClient:
        """The newest connection to this node's agent, which may be closed."""
        assert self._link is not None
        return self._link

    @link.setter
    def link(self, link: AgentClient) -> None:
        self._link = link

    @cached_property
    def launcher(self) -> LauncherLink:
        """The connection to the launcher. A hot standby makes it only once it is a worker."""
        return launcher_link()

    def use_group(self, exchange: Exchange, settings: RunSettings) -> None:
        """Use this process group from now on."""
        self.exchange = exchange
        self.nodes = Nodes(exchange, settings.directory, settings.config.lineage, settings.clock)

    def agent_phase(self) -> str:
        """Return "draining" while the agent persists a snapshot, and otherwise "idle"."""
        return self.link.ask(Status(awaits=True), StatusReply)[0].phase

    def close_link(self) -> AgentClient | None:
        """Disconnect from the agent. Returns the closed link, or None if there has been none."""
        if self._link is not None:
            self._link.close()
        return self._link

    def close(self) -> None:
        """Close any connections to the agent and the other ranks."""
        self.watchdog.stop()
        self.copy_listener.stop()
        self.close_link()
        self.exchange.abandon()
