"""The health monitor's advice for transfers of snapshots: which addresses and peers to prefer.

The monitor writes `Routes` to a file, and the agent reads it before it copies or fetches a
snapshot. As in the agent, a node is identified by its lowest rank.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from unbroken.core.ports import Clock
from unbroken.core.protocol.messages import SnapshotPart
from unbroken.health.files import job_directory, read_json

REREAD_S = 20.0


class Routes(Struct, frozen=True):
    """One node's advice.

    Attributes:
        addresses: The best address of each probed peer.
        degraded: The peers that this node should read from last.
        avoided: The nodes that should hold no copy of another node's snapshot.
        risks: The nodes' levels of risk above 0. Only node 0 has them, to pair the peer copies.
    """

    addresses: dict[int, str] = {}
    degraded: frozenset[int] = frozenset()
    avoided: frozenset[int] = frozenset()
    risks: dict[int, int] = {}

    @classmethod
    def load(cls, run: str, lineage: str, first_rank: int) -> Routes:
        """Return a node's current routes. They are empty if it has no monitor."""
        return read_json(routes_path(job_directory(run, lineage), first_rank), cls) or cls()

    def prefer(self, peers: Iterable[int]) -> list[int]:
        """Move degraded peers to the end, and otherwise keep the order."""
        return sorted(peers, key=self.degraded.__contains__)

    def address(self, peer: int, default: str) -> str:
        """Return the peer's address on the best interface.

        Fall back to `default` if it fails: the peer may have been replaced.
        """
        return self.addresses.get(peer, default)

    def routed(self, part: SnapshotPart, peer: int) -> SnapshotPart:
        """Add the peer's best address to `part`, the description of a snapshot that the peer holds.

        If the job has named a network interface, `part` has an address on it already, and keeps
        that.
        """
        return replace(part, faster_host=part.faster_host or self.address(peer, ""))


class RecentRoutes:
    """Caches a node's routes, so that a peer copy at each step does not read the shared folder."""

    def __init__(self, run: str, lineage: str, first_rank: int, clock: Clock) -> None:
        self._node = run, lineage, first_rank
        self._clock = clock
        self._routes = Routes()
        self._read_s = -math.inf

    def __call__(self) -> Routes:
        if self._clock.monotonic() - self._read_s >= REREAD_S:
            self._routes = Routes.load(*self._node)
            self._read_s = self._clock.monotonic()
        return self._routes


def routes_path(directory: Path, first_rank: int) -> Path:
    """Return the file of a node's routes in a job's directory."""
    return directory / f"routes-{first_rank}.json"
