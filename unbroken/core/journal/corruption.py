"""The journal's record of silent data corruption, which the certificate and the time
ledger read.
"""

from __future__ import annotations

import contextlib
from typing import Literal

import msgspec
from msgspec import Struct

from unbroken.core.journal.events import CORRUPTION, CORRUPTION_TRACED, EventType, Open
from unbroken.core.journal.records import EventRecord

SILENT_CORRUPTION = "silent data corruption"
"""The text with which every error about a corruption begins.

The launcher sees only that text, and must not take it for the loss of a peer.
"""


class Corruption(Struct, frozen=True, kw_only=True):
    """One detected corruption.

    Attributes:
        step: The step at which it was detected.
        kind: "state" if replicas differed, "gradient" if a recomputed unit did.
        reason: What differed.
        verified_step: The last verified step. Every later snapshot was discarded.
        ranks: The ranks at fault. Empty if they could not be named.
        devices: The device of each of these ranks.
        evidence: How the ranks were identified.
        persistent: The fault recurred on the same device.
    """

    step: int
    kind: Literal["state", "gradient"]
    reason: str
    verified_step: int
    ranks: tuple[int, ...] = ()
    devices: tuple[str, ...] = ()
    evidence: Literal["majority", "replay", "none"] = "none"
    persistent: bool = False

    def __str__(self) -> str:
        pairs = zip(self.ranks, self.devices, strict=False)
        named = ", ".join(
            f"rank {rank} ({device.removesuffix(f' of rank {rank}')})" for rank, device in pairs
        )
        fault = (
            f"{'persistent fault' if self.persistent else 'fault'} on {named}, by {self.evidence}"
            if named
            else "rank not identified"
        )
        return f"{SILENT_CORRUPTION} at step {self.step}: {self.reason}; {fault}"

    def event(self, kind: EventType[Open] = CORRUPTION) -> EventRecord:
        """Return the journal record."""
        return kind.record(self.step, msgspec.to_builtins(self))


def collect(found: list[Corruption], event: EventRecord) -> bool:
    """Add a corruption event to `found`, or apply a traced one to its entry.

    Returns True if an entry was added.
    """
    if event.name not in (CORRUPTION.name, CORRUPTION_TRACED.name):
        return False
    with contextlib.suppress(msgspec.ValidationError):
        corruption = msgspec.convert(event.facts, Corruption)
        if event.name == CORRUPTION.name:
            found.append(corruption)
            return True
        if found and found[-1].step == corruption.step:
            found[-1] = corruption
    return False
