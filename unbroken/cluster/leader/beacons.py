"""Tell a launcher that is cut off from one that is dead, with the storage as a second channel.

A launcher *misses* another when it has not heard from it for a while. It then keeps rewriting a
small value beside the leader's lease, its *beacon*, and reads the beacons of those that it misses.
If only the network is down, both sides see the other's beacon change. A job without silent nodes
reads and writes none.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from unbroken.core.host.hosts import Timeouts
from unbroken.store.logs.register import Register

MAX_READ = 32
"""The most beacons of silent launchers to read. If all those are alive, so are the others."""


class Beacons:
    """One launcher's beacon, and what it has seen of the others'. It reads no clock."""

    def __init__(self, own_id: str, timeouts: Timeouts) -> None:
        self._own_id = own_id
        self._timeouts = timeouts
        self._written_s = -math.inf
        self._missed: Sequence[str] = ()
        self._seen: dict[str, tuple[int, float]] = {}  # each version, and when it was first read

    def alive(self, now_s: float) -> frozenset[str]:
        """Return the missed launchers whose beacon has changed recently. Safe in any thread."""
        seen = self._seen
        fresh = frozenset(
            name
            for name, (version, changed_s) in seen.items()
            if version and now_s - changed_s < self._timeouts.lease_s
        )
        return frozenset(self._missed) if len(fresh) == MAX_READ else fresh

    def look(self, now_s: float, lease: Register, missed: Sequence[str]) -> None:
        """Call periodically with the ids of the silent launchers. Raises as a `Register` does."""
        own = lease.beside(self._own_id) if missed or self._written_s > -math.inf else None
        self._missed = missed
        self._seen = {name: self._seen[name] for name in missed[:MAX_READ] if name in self._seen}
        if own is None:
            return
        if not missed:
            own.clear()
            self._written_s = -math.inf
        elif now_s - self._written_s >= self._timeouts.renew_s:
            own.swap(own.read().version, b"alive")
            self._written_s = now_s
        for name in missed[:MAX_READ]:
            version = lease.beside(name).read().version
            if name not in self._seen or version != self._seen[name][0]:
                self._seen = self._seen | {name: (version, now_s)}
