"""Report that a rank's memory snapshots or step records do not keep up with its steps.

Checkpoints still work, but a failure would lose more steps. The rank tells the coordinator, and
`unbroken status` shows the reason.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any, Literal

import msgspec
from msgspec import Struct

LAG = "lag"
"""The name of the worker's `Note`, and the key in the agent's status."""

LagCause = Literal["cost", "pinning", "no_slot", "failed", "step_records"]
"""Only the journals of earlier releases hold "pinning"."""


class Lag(Struct, frozen=True, kw_only=True):
    """Why one rank holds up the protection of single steps. `reason` is `cause` in words."""

    rank: int
    cause: LagCause
    reason: str

    def __str__(self) -> str:
        what = (
            "steps cannot be rescued"
            if self.cause == "step_records"
            else "memory snapshots are behind"
        )
        return f"{what} on rank {self.rank}: {self.reason}"


class LagTable:
    """The coordinator's view: the ranks that are behind in one generation."""

    def __init__(self) -> None:
        self._generation: object = None
        self._by_rank: dict[object, Lag] = {}

    def note(self, facts: Mapping[str, Any], generation: int) -> None:
        """Take in a rank's report. One without a cause says that the rank has caught up."""
        if facts.get("generation") != generation:
            return
        if generation != self._generation:
            self._generation = generation
            self._by_rank.clear()
        with contextlib.suppress(msgspec.ValidationError):
            rank = msgspec.convert(facts.get("rank"), int)
            self._by_rank.pop(rank, None)
            self._by_rank[rank] = msgspec.convert(facts, Lag)

    def facts(self, generation: int) -> dict[str, Any]:
        """Return the entry for the agent's status: the newest report that still stands."""
        if generation != self._generation or not self._by_rank:
            return {}
        return {LAG: msgspec.structs.asdict(next(reversed(self._by_rank.values())))}
