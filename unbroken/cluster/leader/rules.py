"""The size of a job, and its launchers' timeouts."""

from __future__ import annotations

from dataclasses import dataclass, field

from unbroken.core.host.hosts import Timeouts

BEAT_S = 0.5
MAX_BEATS_PER_S = 8000
"""The most heartbeats per second that all launchers together send to the leader."""


@dataclass(frozen=True, kw_only=True)
class Rules:
    """The size of a job, and how long it waits for nodes.

    Attributes:
        has_spares: Launchers beyond `max_nodes` wait. Otherwise they are rejected as a mistake.
        last_call_s: How long to wait for further nodes before starting, or growing, to fewer than
            `max_nodes`. A job with a broken node waits as long for a spare.
        outage_timeout_s: Replaces a shorter `join_timeout_s` while nodes that had ranks are silent,
            or the lease cannot be read.
        trains_on: The recovery policy lets the survivors train while ranks are lost.
    """

    min_nodes: int
    max_nodes: int
    has_spares: bool = False
    join_timeout_s: float = 600
    last_call_s: float = 30
    outage_timeout_s: float = 0
    trains_on: bool = False
    timeouts: Timeouts = field(default_factory=Timeouts)

    @property
    def beat_s(self) -> float:
        """The interval of each launcher's heartbeat."""
        return max(BEAT_S, min(self.max_nodes / MAX_BEATS_PER_S, self.timeouts.suspect_s / 3))
