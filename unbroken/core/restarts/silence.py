"""How long a job waits for a node or a link that has fallen silent (I31).

A short network outage needs no restart, because the workers' connections outlast it. The leader and
the hang watchdog both ask `patience_s` when to give up.
"""

from __future__ import annotations

from msgspec import Struct

from unbroken.core.limits import COLLECTIVE_TIMEOUT_S


class Transport(Struct, frozen=True):
    """How long the workers' connections outlast a fault of the network.

    Attributes:
        timeout_s: The job's own timeout, after which its collectives have failed by themselves.
        retry_s: How long an RDMA adapter repeats a transfer, with a margin. Nothing on the host
            shows that it does. 0 for TCP, whose retransmissions the kernel lists.
    """

    timeout_s: float = COLLECTIVE_TIMEOUT_S
    retry_s: float = 0.0


class LinkDown(Struct, frozen=True, kw_only=True):
    """An outage of a link that the workers have outlasted. It began after the step `after`."""

    link: str
    seconds: float
    after: int

    def __str__(self) -> str:
        return (
            f"After step {self.after:,}, {self.link} was down for {self.seconds:.0f} s. No worker "
            "was restarted."
        )


def patience_s(least_s: float, transport_s: float, restart_s: float | None) -> float:
    """Return the silence after which the workers are ended.

    Waiting stops when it has cost as much as a restart would. The job then pays at most twice as
    much as it would have with foresight.

    Args:
        least_s: The timeout that applies in any case.
        transport_s: How long the transport could still recover.
        restart_s: The cost of going on without the silent part, or None if the job cannot.
    """
    return max(least_s, transport_s if restart_s is None else min(transport_s, restart_s))
