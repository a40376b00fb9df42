"""Batch the messages of a follower's workers, so that the coordinator gets one message per node.

For example, eight ranks announce their snapshots of a step within milliseconds of each other. The
follower queues the announcements here, and sends one `Relay`.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from msgspec.structs import replace

from unbroken.agent.peer_messages import Left, Relay
from unbroken.core.limits import MAX_REASON_CHARS
from unbroken.core.protocol.messages import Ready, Refuse

LINGER_S_PER_RANK = 10e-6
MAX_LINGER_S = 1.0
"""Limit on the wait for a node's other workers. The wait grows with the world size, because
batching saves the coordinator more work in a larger job.
"""


class Outbox:
    """Holds messages until every connected worker has sent one, or for a short time.

    It does no I/O.
    """

    def __init__(self) -> None:
        self._messages: list[Left | Ready | Refuse] = []
        self._announced: set[Ready] = set()
        self._senders: set[int] = set()
        self.due_s = math.inf

    def add(self, message: Left | Ready | Refuse, world_size: int, now_s: float) -> None:
        """Queue a message about one worker."""
        self._senders.add(message.rank)
        self.due_s = min(self.due_s, now_s + min(MAX_LINGER_S, LINGER_S_PER_RANK * world_size))
        if isinstance(message, Ready):
            snapshot = replace(message, rank=0, slot=0)
            if snapshot in self._announced:  # one rank's announcement stands for all
                return
            self._announced.add(snapshot)
        elif isinstance(message, Refuse):
            message = replace(message, reason=message.reason[:MAX_REASON_CHARS])
        self._messages.append(message)

    def is_waiting(self, workers: Collection[int], now_s: float) -> bool:
        """Return True if messages are held back for the sake of these connected workers."""
        return bool(self._messages) and now_s < self.due_s and not self._senders.issuperset(workers)

    def take(self) -> Relay | None:
        """Empty the outbox, and return what it held."""
        messages = self._messages
        self._messages = []
        self._announced.clear()
        self._senders.clear()
        self.due_s = math.inf
        return Relay(tuple(messages)) if messages else None
